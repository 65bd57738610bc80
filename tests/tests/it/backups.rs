//! Tests of `rk backup create`, `list` and `verify`.
