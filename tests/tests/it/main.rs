//! The black-box suite: scenarios with the real executable, and the rules about the sources. One executable, since each costs
//! a link of its own.
#![forbid(unsafe_code)]

mod agents;
mod agents_servers;
mod api;
mod audit;
mod bad_input;
mod claims;
mod cleanup;
mod dashboard;
mod disk;
mod dual;
mod elected;
mod encryption;
mod etcd;
mod growing;
mod guest;
mod images;
mod install;
mod layering;
mod main_job;
mod manual;
mod membership;
mod mishaps;
mod moving;
mod own_kubectl;
mod pod_verbs;
mod public_api;
mod released;
mod released_flags;
mod restarts;
mod rights;
mod scheduling;
mod servers;
mod snapshots;
mod static_pods;
mod tidy;
mod tokens;
mod traffic;
mod verbs;
mod walls;
mod workloads;
