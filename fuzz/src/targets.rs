//! The list of targets.

mod applies;
mod archives;
mod cron;
mod dns;
mod etcd;
mod expressions;
mod members;
mod patches;
mod protobuf;
mod proxy_traffic;
mod quantities;
mod references;
mod schemas;
mod selectors;
mod store;
mod store_parts;
mod yaml;

use crate::{Harness, RUNTIME, fields, with_directory, with_read_size, with_text};

/// Each target's name and harness, in the order of `seeds.txt`. Parsers that run as root come first.
pub const TARGETS: &[(&str, Harness)] = &[
    ("api_targets", |input| with_text(input, |[text]| apiserver::fuzz::request_target(text))),
    ("oidc_tokens", |input| {
        let [keys, header, payload, signature] = fields(input);
        apiserver::fuzz::oidc_token(keys, [header, payload, signature])
    }),
    ("probe_response", |input| RUNTIME.block_on(node::fuzz::probe_response(input))),
    ("exec_streams", |input| RUNTIME.block_on(node::fuzz::exec_streams(input))),
    ("variables", |input| with_text(input, |[text, value]| node::fuzz::variables(text, value))),
    ("env_files", |input| with_text(input, |[text]| node::fuzz::environment_file(text))),
    ("snippets", |input| with_text(input, |[text]| ingress::fuzz::nginx_snippet(text))),
    ("traefik_rules", |input| with_text(input, |[text]| ingress::fuzz::traefik_rule(text))),
    ("proxy_patterns", |input| with_text(input, proxy_traffic::patterns)),
    ("pattern_prefixes", |input| with_text(input, |[pattern, path]| proxy::fuzz::pattern_prefix(pattern, path))),
    ("htpasswd", |input| with_text(input, |[hash, password]| proxy::fuzz::password(hash, password))),
    ("cron", |input| with_text(input, cron::run)),
    ("loader_cache", runtime::fuzz::loader_cache),
    ("gpu_images", |input| {
        with_directory(input, gpu::fuzz::compat_library) || with_text(input, |[text]| gpu::fuzz::requirements(text))
    }),
    ("registry_challenges", |input| with_text(input, |[text]| runtime::fuzz::registry_challenge(text))),
    ("volume_streams", |input| with_directory(input, transfer::fuzz::volume_stream)),
    ("lan_packets", |input| net::fuzz::peer_probe(input) || net::fuzz::neighbor_message(input)),
    ("worker_reports", |input| RUNTIME.block_on(dataplane::fuzz::worker_reports(input))),
    ("worker_metrics", |input| with_text(input, |[text]| dataplane::fuzz::worker_metrics(text))),
    ("s3_responses", |input| with_text(input, |[text]| backup::fuzz::s3_response(text))),
    ("backup_locks", backup::fuzz::lock_file),
    ("sqlite", |input| with_directory(input, backup::fuzz::sqlite_files)),
    ("bolt", |input| with_directory(input, backup::fuzz::bolt_file)),
    ("protobuf", protobuf::run),
    ("yaml", yaml::run),
    ("patches", |input| with_text(input, patches::run)),
    ("applies", |input| with_text(input, applies::run)),
    ("schemas", |input| with_text(input, schemas::run)),
    ("expressions", |input| with_text(input, expressions::run)),
    ("selectors", |input| with_text(input, selectors::run)),
    ("quantities", |input| with_text(input, quantities::run)),
    ("references", |input| with_text(input, references::run)),
    ("images", |input| with_directory(input, runtime::fuzz::image_archive)),
    ("etcd", etcd::run),
    ("members", members::run),
    ("store", store::run),
    ("store_parts", store_parts::run),
    ("archives", archives::run),
    // These run in a sandbox.
    ("proxy_paths", |input| {
        with_text(input, |[text]| proxy::fuzz::request_path(text) || proxy::fuzz::request_host(text))
    }),
    ("proxy_requests", |input| proxy_traffic::requests(fields(input))),
    ("proxy_decoders", |input| with_read_size(input, proxy::fuzz::backend_response)),
    ("proxy_responses", proxy_traffic::responses),
    ("proxy_http1", |input| {
        with_read_size(input, |requests, size| RUNTIME.block_on(proxy::fuzz::http1_targets(requests, size)))
    }),
    ("proxy_http2", |input| {
        with_read_size(input, |frames, size| {
            proxy::fuzz::data_frames(frames, size);
            RUNTIME.block_on(proxy::fuzz::http2_targets(frames, size))
        })
    }),
    ("proxy_protocol", |input| RUNTIME.block_on(proxy::fuzz::proxy_header(input))),
    ("dns_responses", net::fuzz::upstream_response),
    ("dns", dns::run),
];
