//! Tests of `rk upgrade`.
