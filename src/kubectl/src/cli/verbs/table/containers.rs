//! Commands that access running containers.

use super::{CONTAINER, DETACH_KEYS, POD_RUNNING_TIMEOUT, SELECT, STREAMS, verb};
use crate::cli::flags::{switch, value};
use crate::cli::verbs::Verb;

pub(in crate::cli::verbs) static VERBS: &[Verb] = &[
    verb(
        "logs",
        "POD | TYPE/NAME | -l SELECTOR",
        "Print the logs of containers",
        &[
            SELECT,
            CONTAINER,
            &[
                switch("follow", "Stream new log lines").with_short('f'),
                switch("previous", "Print the logs of the container's previous instance").with_short('p'),
                switch("all-containers", "Print the logs of all containers in the pod"),
                switch("all-pods", "Print the logs of all pods of the object"),
                value("tail", "Number of recent lines to print; -1 prints all"),
                value("since", "Print only logs newer than this duration, such as 10m"),
                value("since-time", "Print only logs after this time (RFC 3339)"),
                switch("timestamps", "Prefix each line with its timestamp"),
                switch("prefix", "Prefix each line with its pod and container name"),
                value("limit-bytes", "Maximum number of bytes to print"),
                value("max-log-requests", "Maximum number of logs to follow concurrently (default 5)"),
                switch("ignore-errors", "Continue with the other logs if one fails"),
                switch(
                    "insecure-skip-tls-verify-backend",
                    "Do not verify the kubelet's certificate when the API server fetches the logs (insecure)",
                ),
                value("pod-running-timeout", "Ignored; accepted for compatibility with upstream kubectl"),
            ],
        ],
    ),
    verb(
        "exec",
        "POD | TYPE/NAME [-it] -- COMMAND",
        "Run a command in a container",
        &[
            CONTAINER,
            STREAMS,
            POD_RUNNING_TIMEOUT,
            &[value("filename", "Manifest that identifies the pod").with_short('f')],
        ],
    ),
    verb(
        "attach",
        "POD | TYPE/NAME [-it]",
        "Attach to a running container",
        &[CONTAINER, STREAMS, POD_RUNNING_TIMEOUT, DETACH_KEYS],
    ),
    verb(
        "debug",
        "POD | node/NAME --image IMAGE [-it] [-- COMMAND]",
        "Debug a pod or node with a debug container",
        &[
            CONTAINER,
            STREAMS,
            &[
                value("filename", "Manifest that identifies the pod or node").with_short('f'),
                value("image", "Image of the debug container"),
                value("image-pull-policy", "Pull policy of the debug container's image: Always, IfNotPresent or Never"),
                value("env", "Environment variable for the debug container, as NAME=VALUE; can be repeated"),
                value("target", "Container whose processes the ephemeral container can see"),
                value(
                    "profile",
                    "Security profile: general (default), baseline, restricted, netadmin, sysadmin or legacy",
                ),
                value("custom", "File with a partial container spec to merge into the debug container"),
                switch("attach", "Attach to the debug container; implied by -i"),
                switch(
                    "arguments-only",
                    "Pass the arguments after -- to the image's entrypoint instead of replacing it",
                ),
                value("copy-to", "Debug a copy of the pod with this name, instead of the pod itself"),
                value("set-image", "With --copy-to, change an image, as CONTAINER=IMAGE; * means all containers"),
                switch("replace", "With --copy-to, delete the original pod"),
                switch("same-node", "With --copy-to, run the copy on the same node"),
                switch(
                    "share-processes",
                    "With --copy-to, share the process namespace between containers (default true)",
                ),
                switch("keep-labels", "With --copy-to, keep the pod's labels"),
                switch("keep-annotations", "With --copy-to, keep the pod's annotations"),
                switch("keep-liveness", "With --copy-to, keep the liveness probes"),
                switch("keep-readiness", "With --copy-to, keep the readiness probes"),
                switch("keep-startup", "With --copy-to, keep the startup probes"),
                switch("keep-init-containers", "With --copy-to, keep the init containers (default true)"),
            ],
        ],
    ),
    verb(
        "port-forward",
        "POD | TYPE/NAME [LOCAL:]REMOTE…",
        "Forward local ports to a pod",
        &[
            POD_RUNNING_TIMEOUT,
            &[value("address", "Local addresses to listen on, separated by commas (default localhost)")],
        ],
    ),
    verb(
        "cp",
        "SOURCE DESTINATION",
        "Copy files to or from a container, given as [NAMESPACE/]POD:PATH",
        &[
            CONTAINER,
            &[
                switch("no-preserve", "Do not preserve ownership and permissions in the container"),
                value("retries", "Ignored; accepted for compatibility with upstream kubectl"),
            ],
        ],
    ),
];
