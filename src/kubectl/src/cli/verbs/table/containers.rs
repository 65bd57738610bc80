//! Verbs about what runs in containers.

use super::{CONTAINER, LEAVE, PATIENCE, SELECT, STREAMS, verb};
use crate::cli::flags::{switch, value};
use crate::cli::verbs::Verb;

pub(in crate::cli::verbs) static VERBS: &[Verb] = &[
    verb(
        "logs",
        "POD | TYPE/NAME | -l SELECTOR",
        "Show what containers have written",
        &[
            SELECT,
            CONTAINER,
            &[
                switch("follow", "Go on with what comes").or('f'),
                switch("previous", "Of the container before the last restart").or('p'),
                switch("all-containers", "Of all containers"),
                switch("all-pods", "Of all pods of the object"),
                value("tail", "So many lines from the end; -1 for all"),
                value("since", "Not older than that, such as 10m"),
                value("since-time", "Not older than this time (RFC 3339)"),
                switch("timestamps", "With the time of each line"),
                switch("prefix", "With pod and container before each line"),
                value("limit-bytes", "At most so many bytes"),
                value("max-log-requests", "Logs to follow at once"),
                switch("ignore-errors", "Go on with the others"),
                switch("insecure-skip-tls-verify-backend", "Whoever answers as the node is taken for it"),
                value("pod-running-timeout", "Ignored"),
            ],
        ],
    ),
    verb(
        "exec",
        "POD | TYPE/NAME [-it] -- COMMAND",
        "Run a command in a container",
        &[CONTAINER, STREAMS, PATIENCE, &[value("filename", "File that names the pod").or('f')]],
    ),
    verb(
        "attach",
        "POD | TYPE/NAME [-it]",
        "Be connected with what runs in a container",
        &[CONTAINER, STREAMS, PATIENCE, LEAVE],
    ),
    verb(
        "debug",
        "POD | node/NAME --image IMAGE [-it] [-- COMMAND]",
        "Look into a pod or node with the tools of another image",
        &[
            CONTAINER,
            STREAMS,
            &[
                value("filename", "File that names the pod or node").or('f'),
                value("image", "Image with the tools"),
                value("image-pull-policy", "Always, IfNotPresent or Never"),
                value("env", "NAME=VALUE; may be repeated"),
                value("target", "The container whose processes are seen"),
                value("profile", "What the tools may: general, baseline, restricted, netadmin, sysadmin or legacy"),
                value("custom", "File with a part of a container that adds to the profile"),
                switch("attach", "Be connected with them; so it is with -i"),
                switch("arguments-only", "What follows -- are arguments of the image's own command"),
                value("copy-to", "Leave the pod alone, and look into a copy of this name"),
                value("set-image", "CONTAINER=IMAGE of the copy; * for all"),
                switch("replace", "Delete the pod, once the copy is made"),
                switch("same-node", "The copy runs where the pod does"),
                switch("share-processes", "Containers of the copy see each other's processes, unless =false"),
                switch("keep-labels", "The copy has the pod's labels"),
                switch("keep-annotations", "And its annotations"),
                switch("keep-liveness", "And these probes"),
                switch("keep-readiness", "And these"),
                switch("keep-startup", "And these"),
                switch("keep-init-containers", "And its init containers, unless =false"),
            ],
        ],
    ),
    verb(
        "port-forward",
        "POD | TYPE/NAME [LOCAL:]REMOTE…",
        "Lead ports of this machine to a pod",
        &[PATIENCE, &[value("address", "Addresses to listen on")]],
    ),
    verb(
        "cp",
        "SOURCE DESTINATION",
        "Copy files from or to containers: [NAMESPACE/]POD:PATH",
        &[CONTAINER, &[switch("no-preserve", "Owners and modes stay here"), value("retries", "Ignored")]],
    ),
];
