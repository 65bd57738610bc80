//! Integration tests of the store's public API. They share one executable to save link time.
#![forbid(unsafe_code)]

mod archive;
mod archive_crafted;
mod archive_power_failure;
mod archive_speed;
mod cluster;
mod durability;
mod etcd;
mod etcdctl;
mod idle;
mod killed;
mod mutations;
mod power_cut;
mod processes;
mod simulation;
mod speed;
mod watching;
