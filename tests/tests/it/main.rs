//! The black-box suite: end-to-end tests of the real executable, and checks of the sources. They share one executable
//! to save link time.
#![forbid(unsafe_code)]

mod address_changes;
mod agent_failover;
mod agent_membership;
mod agents;
mod api;
mod audit;
mod bad_input;
mod builtin_kubectl;
mod controller_rbac;
mod core_workloads;
mod dashboard;
mod disk_failures;
mod dual_stack;
mod encryption;
mod etcd;
mod failover_traffic;
mod high_availability;
mod images;
mod install;
mod kill_all;
mod kubectl_commands;
mod kubectl_pod_commands;
mod layering;
mod leader_election;
mod manual;
mod node_certificates;
mod offline_start;
mod persistent_volumes;
mod pod_failures;
mod power_cuts;
mod public_api;
mod released;
mod released_flags;
mod restarts;
mod scheduling;
mod server_scaling;
mod snapshots;
mod static_pods;
mod tidy;
mod tokens;
mod virtual_machine;
mod workloads;
