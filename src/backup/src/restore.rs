//! `rk backup restore`.
