//! Calls the function in `admin` or `backup` that implements each subcommand.

use super::certificates::CertificateCommand;
use super::check::{CheckArgs, Role};
use super::confirmation;
use super::crictl::{CrictlArgs, CrictlCommand};
use super::encryption::SecretsEncryptCommand;
use super::gpu::{GpuArgs, GpuCommand};
use super::images::{ImagesArgs, ImagesCommand};
use super::members::MemberCommand;
use super::migrate::MigrateCommand;
use super::net_why::NetCommand;
use super::nodes::NodeCommand;
use super::snapshot::{SnapshotArgs, SnapshotCommand};
use super::tokens::{TokenArgs, TokenCommand};
use super::volumes::VolumeCommand;
use crate::address::{self, AddressSource};
use crate::config::cluster::ClusterFlags;
use admin::check::CheckOptions;
use admin::token::TokenRole;
use admin::{
    certificates, check, crictl, images, member_command, net_why, node_exclusion, secrets_encrypt, token, volumes,
};
use backup::{migrate, snapshot};
use futures::future::LocalBoxFuture;
use host::{ExitAction, startup_requirements};
use std::net::Ipv4Addr;
use std::time::Duration;

pub(super) async fn certificate(command: CertificateCommand) -> anyhow::Result<()> {
    match command {
        CertificateCommand::Check { api, within, output } => {
            certificates::check_expiry(&api.kubeconfig, &within, output).await
        }
        CertificateCommand::Rotate { api } => certificates::rotate(&api.kubeconfig).await,
        CertificateCommand::RotateCa { api, finish: false, .. } => {
            certificates::start_ca_rotation(&api.kubeconfig).await
        }
        CertificateCommand::RotateCa { api, force, confirmation, .. } => {
            confirmation.confirm(confirmation::ca_removal(force))?;
            certificates::finish_ca_rotation(&api.kubeconfig, force).await
        }
    }
}

pub(super) fn check(args: CheckArgs) -> anyhow::Result<()> {
    let CheckArgs {
        role,
        config: _,
        data_dir,
        cgroup_root,
        node_name,
        https_listen_port,
        cluster_cidr,
        service_cidr,
        network,
        disable_agent,
        output,
    } = args;
    let server = role == Role::Server;
    let options =
        CheckOptions { server, data_dir, cgroup_root, node_name, https_listen_port, network, disable_agent, output };
    check::run(options, || {
        let own = address::choose(&AddressSource::Route, None).unwrap_or(Ipv4Addr::LOCALHOST.into());
        Ok(ClusterFlags::ranges(cluster_cidr, service_cidr).for_new_cluster(own)?.network)
    })
}

pub(super) async fn crictl(args: CrictlArgs) -> anyhow::Result<ExitAction> {
    startup_requirements::require_root("rk crictl")?;
    let store = &args.store.into();
    let done: LocalBoxFuture<'_, anyhow::Result<ExitAction>> = match args.command {
        CrictlCommand::Ps(which) => Box::pin(crictl::list_containers(store, which.into())),
        CrictlCommand::Pods { list, state } => Box::pin(crictl::list_pods(store, list.into(), state)),
        CrictlCommand::Logs { follow, tail, timestamps, id } => {
            Box::pin(crictl::logs(store, id, (follow, timestamps), tail))
        }
        CrictlCommand::Exec { interactive, tty, id, command } => {
            Box::pin(crictl::exec(store, id, command, (interactive, tty)))
        }
        CrictlCommand::Inspect(args) => Box::pin(crictl::inspect_containers(store, args.into())),
        CrictlCommand::Inspectp(args) => Box::pin(crictl::inspect_pods(store, args.into())),
        CrictlCommand::Inspecti(args) => Box::pin(crictl::inspect_images(store, args.into())),
        CrictlCommand::Stats { begin, which } => Box::pin(crictl::print_stats(store, begin, which.into())),
        CrictlCommand::Info { output } => Box::pin(crictl::print_info(store, output)),
        CrictlCommand::Version => return crictl::print_version(),
        CrictlCommand::Stop { timeout, ids } => Box::pin(crictl::stop_containers(store, timeout, ids)),
        CrictlCommand::Rmp { force, all, ids } => Box::pin(crictl::remove_pods(store, force, all, ids)),
        CrictlCommand::Stopp { ids } => Box::pin(crictl::remove_pods(store, true, false, ids)),
        CrictlCommand::Images(args) => Box::pin(crictl::list_images(store, args.into())),
        CrictlCommand::Pull { image, creds } => Box::pin(crictl::pull(store, image, creds)),
        CrictlCommand::Rmi { prune, images } => Box::pin(crictl::remove(store, prune, images)),
    };
    done.await
}

pub(super) async fn gpu(args: GpuArgs) -> anyhow::Result<()> {
    let GpuArgs { gpu_config, data_dir, command } = args;
    match command {
        GpuCommand::Ls { api, state_dir } => {
            admin::gpu::list_gpus(gpu_config, &data_dir, &state_dir, &api.kubeconfig).await
        }
        GpuCommand::Top(args) => admin::gpu::top::run(args.into()).await,
        GpuCommand::Test { state_dir, timeout } => {
            admin::gpu::self_test::run(gpu_config, &data_dir, &state_dir, Duration::from_secs(timeout)).await
        }
        GpuCommand::Cdi { output, capabilities } => {
            admin::gpu::write_cdi(gpu_config, &data_dir, output, &capabilities).await
        }
    }
}

pub(super) async fn images(args: ImagesArgs) -> anyhow::Result<()> {
    let store = &args.store.into();
    match args.command {
        ImagesCommand::Import { files, nodes } if nodes.all_nodes => {
            images::all_nodes::import(&nodes.api.kubeconfig, &files).await
        }
        ImagesCommand::Import { files, .. } => {
            for file in files {
                images::import_archive(store, file).await?;
            }
            Ok(())
        }
        ImagesCommand::Ls(nodes) if nodes.all_nodes => images::all_nodes::list(&nodes.api.kubeconfig).await,
        ImagesCommand::Ls(_) => images::list(store).await,
        ImagesCommand::Rm { force, images } => images::remove(store, force, images).await,
        ImagesCommand::Pull { image, creds } => images::pull(store, image, creds).await,
    }
}

pub(super) async fn member(command: MemberCommand) -> anyhow::Result<()> {
    match command {
        MemberCommand::List { api, output } => member_command::list(&api.kubeconfig, output).await,
        MemberCommand::Remove { api, member, confirmation } => {
            confirmation.confirm(&confirmation::member_removal(&member))?;
            member_command::remove(&api.kubeconfig, &member).await
        }
        MemberCommand::Promote { api, member } => member_command::promote(&api.kubeconfig, &member).await,
        MemberCommand::Recover { data_dir, confirmation } => {
            confirmation.confirm(&confirmation::recovery(&snapshot::other_servers_warning(&data_dir).await))?;
            member_command::recover(&data_dir)
        }
    }
}

pub(super) async fn migrate(command: MigrateCommand) -> anyhow::Result<()> {
    let MigrateCommand::K3s(args) = command;
    let kubeconfig = args.api.kubeconfig.clone();
    let set_tokens = async |server: &str, agent: &str| {
        token::rotate(&kubeconfig, Some(TokenRole::Server), Some(server)).await?;
        token::rotate(&kubeconfig, Some(TokenRole::Agent), Some(agent)).await
    };
    migrate::run(args.into(), set_tokens).await
}

pub(super) async fn net(command: NetCommand) -> anyhow::Result<()> {
    let NetCommand::Why { api, namespace, from, to } = command;
    net_why::run(&api.kubeconfig, &namespace, &from, &to).await
}

pub(super) async fn node(command: NodeCommand) -> anyhow::Result<()> {
    match command {
        NodeCommand::Exclude { api, node, confirmation } => {
            confirmation.confirm(&confirmation::node_exclusion(&node))?;
            node_exclusion::exclude(&api.kubeconfig, &node).await
        }
        NodeCommand::Admit { api, node } => node_exclusion::admit(&api.kubeconfig, &node).await,
        NodeCommand::Excluded { api } => node_exclusion::list_excluded(&api.kubeconfig).await,
    }
}

pub(super) async fn secrets_encrypt(command: SecretsEncryptCommand) -> anyhow::Result<()> {
    match command {
        SecretsEncryptCommand::Status { api, output } => secrets_encrypt::status(&api.kubeconfig, output).await,
        SecretsEncryptCommand::RotateKeys { api } => secrets_encrypt::rotate_keys(&api.kubeconfig).await,
        SecretsEncryptCommand::Enable { api } => secrets_encrypt::enable(&api.kubeconfig).await,
        SecretsEncryptCommand::Disable { api } => secrets_encrypt::disable(&api.kubeconfig).await,
    }
}

pub(super) async fn snapshot(args: SnapshotArgs) -> anyhow::Result<()> {
    if args.needs_local_context() {
        membership::kubeconfig::ensure_local(&args.kubeconfig, &args.data_dir)?;
    }

    let SnapshotArgs { config: _, data_dir, snapshot_dir, node_name, kubeconfig, context: _, s3, command } = args;
    let location = snapshot::Location::resolve(&data_dir, snapshot_dir, node_name, kubeconfig, s3.into())?;
    match command {
        SnapshotCommand::Save { name } => snapshot::save(location, name).await,
        SnapshotCommand::Ls { output } => snapshot::list(location, output).await,
        SnapshotCommand::Restore { snapshot, token, token_file, confirmation } => {
            snapshot::restore(location.asking_unless(confirmation.yes), snapshot, token, token_file).await
        }
        SnapshotCommand::Prune { keep, name, confirmation } => {
            snapshot::prune(location.asking_unless(confirmation.yes), name, keep).await
        }
        SnapshotCommand::Delete { names, confirmation } => {
            snapshot::delete_named(location.asking_unless(confirmation.yes), names).await
        }
    }
}

pub(super) async fn token(args: TokenArgs) -> anyhow::Result<()> {
    match args.command.unwrap_or(TokenCommand::Agent) {
        TokenCommand::Agent => token::show(&args.data_dir, TokenRole::Agent),
        TokenCommand::Server => token::show(&args.data_dir, TokenRole::Server),
        TokenCommand::Witness => token::show_witness(&args.data_dir),
        TokenCommand::Rotate { which, new_token, api, confirmation } => {
            confirmation.confirm(confirmation::token_rotation(which))?;
            token::rotate(&api.kubeconfig, which, new_token.as_deref()).await
        }
        TokenCommand::Create { token, ttl, description, api } => {
            token::create_expiring(&api.kubeconfig, token.as_deref(), &ttl, description).await
        }
        TokenCommand::List { api, output } => token::list(&api.kubeconfig, output).await,
        TokenCommand::Delete { api, tokens } => token::delete(&api.kubeconfig, &tokens).await,
    }
}

pub(super) async fn volume(command: VolumeCommand) -> anyhow::Result<()> {
    match command {
        VolumeCommand::Ls { api, folder, output } => volumes::list(&api.kubeconfig, folder, output).await,
        VolumeCommand::Rm { api, node, folders, confirmation } => {
            confirmation.confirm(&confirmation::volume_removal(&node, &folders))?;
            volumes::remove(&api.kubeconfig, &node, folders).await
        }
        VolumeCommand::Replicate { api, claim, to, confirmation } => {
            let cluster = backup::volumes::Cluster::connect(&api.kubeconfig)?;
            Box::pin(cluster.replicate(claim.key(), to.as_deref(), confirmation.yes)).await
        }
        VolumeCommand::Unreplicate { api, claim, node, storage_path, confirmation } => {
            let cluster = backup::volumes::Cluster::connect(&api.kubeconfig)?;
            Box::pin(cluster.unreplicate(claim.key(), node.as_deref(), storage_path.as_deref(), confirmation.yes)).await
        }
        VolumeCommand::Resolve { api, claim, keep, confirmation } => {
            let cluster = backup::volumes::Cluster::connect(&api.kubeconfig)?;
            Box::pin(cluster.resolve(claim.key(), keep.as_deref(), confirmation.yes)).await
        }
        VolumeCommand::Verify { api, claim } => {
            let cluster = backup::volumes::Cluster::connect(&api.kubeconfig)?;
            Box::pin(cluster.verify_replicas(claim.key())).await
        }
        VolumeCommand::Move { api, claim, to, from, storage_path, cancel: _, confirmation } => {
            let cluster = backup::volumes::Cluster::connect(&api.kubeconfig)?;
            let (namespace, pvc) = claim.key();
            let replica = backup::volumes::ReplicaMove {
                from: from.as_deref(),
                to: to.as_deref(),
                has_path: storage_path.is_some(),
            };
            if Box::pin(cluster.move_replica((namespace, pvc), replica, confirmation.yes)).await? {
                return Ok(());
            }
            let volume = cluster.of_claim(namespace, pvc).await?;
            match to {
                Some(node) => {
                    Box::pin(cluster.move_volume(&volume, &node, storage_path.as_deref(), confirmation.yes)).await
                }
                None => Box::pin(cluster.cancel_move(&volume)).await,
            }
        }
    }
}
