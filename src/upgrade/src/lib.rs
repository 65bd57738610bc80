//! `rk upgrade`: [`cluster`] decides which machine is upgraded when, and [`machine`] replaces the executable of one
//! machine and rolls it back.
#![forbid(unsafe_code)]

pub mod cluster;
pub mod machine;
