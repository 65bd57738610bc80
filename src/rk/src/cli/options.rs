//! Converts parsed flags into the options of the library crates.
//!
//! Each conversion destructures its flags exhaustively, so a new flag does not compile until it is handled here.

use super::{crictl, gpu, images, kill_all, migrate, snapshot, status, top};

impl From<kill_all::KillAllArgs> for admin::kill_all::KillAllOptions {
    fn from(args: kill_all::KillAllArgs) -> Self {
        let kill_all::KillAllArgs { data_dir, state_dir, cgroup_root, kubelet_dir, confirmation: _ } = args;
        Self { data_dir, state_dir, cgroup_root, kubelet_dir }
    }
}

impl From<status::StatusArgs> for admin::status::StatusOptions {
    fn from(args: status::StatusArgs) -> Self {
        let status::StatusArgs { api, data_dir, state_dir, within, timeout, output } = args;
        Self { kubeconfig: api.kubeconfig, data_dir, state_dir, within, timeout, output }
    }
}

impl From<top::TopArgs> for admin::top::TopOptions {
    fn from(args: top::TopArgs) -> Self {
        let top::TopArgs { api, since, namespace, node, pod, sort_by, output } = args;
        Self { kubeconfig: api.kubeconfig, since, namespace, node, pod, sort_by, output }
    }
}

impl From<gpu::TopArgs> for admin::gpu::top::TopOptions {
    fn from(args: gpu::TopArgs) -> Self {
        let gpu::TopArgs { api, state_dir, output, interval } = args;
        Self { kubeconfig: api.kubeconfig, state_dir, output, interval }
    }
}

impl From<images::StoreArgs> for admin::images::StoreOptions {
    fn from(args: images::StoreArgs) -> Self {
        let images::StoreArgs { data_dir, state_dir, cgroup_root, registries } = args;
        Self { data_dir, state_dir, cgroup_root, registries }
    }
}

impl From<crictl::ListArgs> for admin::crictl::options::ListOptions {
    fn from(args: crictl::ListArgs) -> Self {
        let crictl::ListArgs { id, name, namespace, label, latest, last, quiet, no_trunc, output } = args;
        Self { id, name, namespace, label, latest, last, quiet, no_trunc, output }
    }
}

impl From<crictl::PsArgs> for admin::crictl::options::PsOptions {
    fn from(args: crictl::PsArgs) -> Self {
        let crictl::PsArgs { list, all, state, pod, image, _resolve_image_path: _ } = args;
        Self { list: list.into(), all, state, pod, image }
    }
}

impl From<crictl::InspectArgs> for admin::crictl::options::InspectOptions {
    fn from(args: crictl::InspectArgs) -> Self {
        let crictl::InspectArgs { ids, output, template, quiet } = args;
        Self { ids, output, template, quiet }
    }
}

impl From<crictl::ImagesArgs> for admin::crictl::options::ImagesOptions {
    fn from(args: crictl::ImagesArgs) -> Self {
        let crictl::ImagesArgs { image, quiet, digests, no_trunc, output } = args;
        Self { image, quiet, digests, no_trunc, output }
    }
}

impl From<snapshot::ScheduleArgs> for backup::snapshot::options::ScheduleOptions {
    fn from(args: snapshot::ScheduleArgs) -> Self {
        let snapshot::ScheduleArgs { snapshot_interval, snapshot_retention, snapshot_dir, s3 } = args;
        Self { snapshot_interval, snapshot_retention, snapshot_dir, s3: s3.into() }
    }
}

impl From<snapshot::S3Args> for backup::snapshot::options::S3Options {
    fn from(args: snapshot::S3Args) -> Self {
        let snapshot::S3Args {
            s3,
            s3_config_secret,
            s3_endpoint,
            s3_endpoint_ca,
            s3_insecure,
            s3_bucket,
            s3_bucket_lookup,
            s3_folder,
            s3_region,
            s3_access_key,
            s3_secret_key,
            s3_session_token,
            s3_part_size,
            s3_timeout,
        } = args;
        Self {
            s3,
            s3_config_secret,
            s3_endpoint,
            s3_endpoint_ca,
            s3_insecure,
            s3_bucket,
            s3_bucket_lookup,
            s3_folder,
            s3_region,
            s3_access_key,
            s3_secret_key,
            s3_session_token,
            s3_part_size,
            s3_timeout,
        }
    }
}

impl From<migrate::K3sArgs> for backup::migrate::K3sOptions {
    fn from(args: migrate::K3sArgs) -> Self {
        let migrate::K3sArgs { api, from, dry_run, encryption_provider_config, tokens, data_dir } = args;
        Self { kubeconfig: api.kubeconfig, from, dry_run, encryption_provider_config, tokens, data_dir }
    }
}
