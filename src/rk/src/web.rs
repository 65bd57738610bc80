//! The files that the API port serves besides the Kubernetes API: the dashboard and `/static/`.

pub(crate) mod dashboard;
pub(crate) mod static_files;
