//! Tests of `rk status` and `rk support-bundle`.
