//! Tests of `rk backup restore` and `rk volume move`.
