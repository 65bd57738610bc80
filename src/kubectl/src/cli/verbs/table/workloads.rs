//! Commands that create, scale and update workloads.

use super::{
    ALL, CONTAINERS, DETACH_KEYS, FILES, LOCAL, OUTPUT, OVERWRITE, POD, SAVE_CONFIG, SELECT, STREAMS, TIMEOUT, WRITE,
    verb,
};
use crate::cli::flags::{optional_value, switch, value};
use crate::cli::verbs::Verb;

pub(in crate::cli::verbs) static VERBS: &[Verb] = &[
    verb(
        "rollout status",
        "TYPE NAME | TYPE/NAME",
        "Show the status of a rollout and wait for it to finish",
        &[
            FILES,
            SELECT,
            TIMEOUT,
            &[
                switch("watch", "Wait until the rollout finishes (default true)").with_short('w'),
                value("revision", "Revision to wait for; fail if another revision replaces it"),
            ],
        ],
    ),
    verb(
        "rollout history",
        "TYPE NAME | TYPE/NAME",
        "List the revisions of a workload",
        &[OUTPUT, FILES, SELECT, &[value("revision", "Show the details of this revision")]],
    ),
    verb(
        "rollout undo",
        "TYPE NAME | TYPE/NAME",
        "Roll back to a previous revision",
        &[
            OUTPUT,
            FILES,
            SELECT,
            WRITE,
            &[value("to-revision", "Revision to roll back to (default: the previous one)")],
        ],
    ),
    verb(
        "rollout restart",
        "TYPE [NAME] | TYPE/NAME",
        "Restart the pods of a workload",
        &[OUTPUT, FILES, SELECT, WRITE],
    ),
    verb(
        "rollout pause",
        "TYPE NAME | TYPE/NAME",
        "Pause the rollouts of a Deployment",
        &[OUTPUT, FILES, SELECT, WRITE],
    ),
    verb("rollout resume", "TYPE NAME | TYPE/NAME", "Resume a paused Deployment", &[OUTPUT, FILES, SELECT, WRITE]),
    verb(
        "scale",
        "TYPE NAME --replicas N",
        "Set the number of replicas of a workload",
        &[
            OUTPUT,
            FILES,
            SELECT,
            ALL,
            WRITE,
            TIMEOUT,
            &[
                value("replicas", "New number of replicas"),
                value("current-replicas", "Scale only if this is the current number of replicas"),
                value("resource-version", "Scale only if the object has this resourceVersion"),
            ],
        ],
    ),
    verb(
        "set image",
        "TYPE NAME | TYPE/NAME CONTAINER=IMAGE…",
        "Update the images of containers",
        &[OUTPUT, FILES, SELECT, ALL, WRITE, LOCAL],
    ),
    verb(
        "set serviceaccount",
        "TYPE NAME | TYPE/NAME SERVICEACCOUNT",
        "Update the ServiceAccount of a workload",
        &[OUTPUT, FILES, SELECT, ALL, WRITE, LOCAL],
    ),
    verb(
        "set selector",
        "service NAME LABEL=VALUE,…",
        "Set the selector of a Service",
        &[
            OUTPUT,
            FILES,
            SELECT,
            ALL,
            WRITE,
            LOCAL,
            &[value("resource-version", "Update only if the object has this resourceVersion")],
        ],
    ),
    verb(
        "set subject",
        "TYPE NAME | TYPE/NAME --user U",
        "Add subjects to a RoleBinding or ClusterRoleBinding",
        &[
            OUTPUT,
            FILES,
            SELECT,
            ALL,
            WRITE,
            LOCAL,
            &[
                value("serviceaccount", "ServiceAccount to add, as NAMESPACE:NAME; can be repeated"),
                value("group", "Group to add; can be repeated"),
                value("user", "User to add; can be repeated").with_key("subject"),
            ],
        ],
    ),
    verb(
        "set env",
        "TYPE NAME | TYPE/NAME NAME=VALUE… | NAME-",
        "Update the environment variables of containers",
        &[
            OUTPUT,
            FILES,
            SELECT,
            ALL,
            WRITE,
            OVERWRITE,
            CONTAINERS,
            LOCAL,
            &[
                value(
                    "env",
                    "Variable to set (NAME=VALUE) or remove (NAME-), or - to read standard input; can be repeated",
                )
                .with_short('e'),
                value("from", "Import variables from secret/NAME or configmap/NAME"),
                value("keys", "With --from, import only these keys"),
                value("prefix", "Prefix to add to the variable names"),
                switch("list", "List the environment variables"),
                switch("resolve", "With --list, show the values of references"),
            ],
        ],
    ),
    verb(
        "set resources",
        "TYPE NAME | TYPE/NAME --limits cpu=1,memory=1Gi",
        "Update the resource requests and limits of containers",
        &[
            OUTPUT,
            FILES,
            SELECT,
            ALL,
            WRITE,
            CONTAINERS,
            LOCAL,
            &[
                value("limits", "Resource limits, such as cpu=1,memory=1Gi"),
                value("requests", "Resource requests, such as cpu=100m,memory=256Mi"),
            ],
        ],
    ),
    verb(
        "autoscale",
        "TYPE NAME | TYPE/NAME --max N",
        "Create a HorizontalPodAutoscaler for a workload",
        &[
            OUTPUT,
            FILES,
            WRITE,
            SAVE_CONFIG,
            &[
                value("min", "Minimum number of replicas"),
                value("max", "Maximum number of replicas"),
                value("cpu", "CPU target per pod: a percentage of the request (80%) or a quantity (500m)"),
                value("memory", "Memory target per pod: a percentage of the request (80%) or a quantity (200Mi)"),
                value("cpu-percent", "CPU target as a percentage of the request; 80 is the same as --cpu=80%"),
                value("name", "Name of the HorizontalPodAutoscaler"),
            ],
        ],
    ),
    verb(
        "run",
        "NAME --image IMAGE [-- COMMAND]",
        "Run an image in a new pod",
        &[
            OUTPUT,
            WRITE,
            STREAMS,
            DETACH_KEYS,
            POD,
            SAVE_CONFIG,
            &[
                switch("expose", "Also create a Service for the pod's --port"),
                switch("privileged", "Run the container in privileged mode"),
                value("env", "Environment variable, as NAME=VALUE; can be repeated"),
                value("labels", "Labels of the pod, as NAME=VALUE separated by commas").with_short('l'),
                value("annotations", "Annotation of the pod, as NAME=VALUE; can be repeated"),
                value("restart", "Restart policy: Always, OnFailure or Never"),
                value("image-pull-policy", "Image pull policy: Always, IfNotPresent or Never"),
                value("overrides", "Inline JSON that overrides fields of the generated pod"),
                value("override-type", "Patch type of --overrides: merge (default), strategic or json"),
                switch("command", "Use the arguments after -- as the command instead of the image's entrypoint"),
                switch("attach", "Attach to the pod after it starts"),
                switch("leave-stdin-open", "Keep the container's standard input open after the first attach ends"),
                switch("rm", "Delete the pod after the attached session ends"),
                switch("force", "With --rm, delete the pod immediately, without waiting for the node"),
                value("grace-period", "With --rm, the termination grace period in seconds"),
                optional_value(
                    "cascade",
                    "background",
                    "With --rm, how to delete dependents: background, foreground or orphan",
                ),
                switch("wait", "Has no effect: --rm always waits for the deletion"),
                value("pod-running-timeout", "How long to wait for the pod to start (default 1m)"),
                value("timeout", "With --rm, how long to wait for the deletion"),
                value("filename", "Ignored; accepted for compatibility with upstream kubectl")
                    .with_short('f')
                    .with_key("ignored"),
                value("kustomize", "Ignored; accepted for compatibility with upstream kubectl")
                    .with_short('k')
                    .with_key("ignored"),
                switch("recursive", "Ignored; accepted for compatibility with upstream kubectl")
                    .with_short('R')
                    .with_key("ignored"),
            ],
        ],
    ),
    verb(
        "expose",
        "TYPE NAME --port PORT",
        "Expose a workload, pod or Service as a new Service",
        &[
            OUTPUT,
            FILES,
            WRITE,
            SAVE_CONFIG,
            &[
                value("port", "Port that the Service serves on"),
                value("target-port", "Container port, by number or name, that the Service forwards to"),
                value("name", "Name of the Service"),
                value("type", "Service type: ClusterIP, NodePort or LoadBalancer"),
                value("protocol", "Protocol of the Service's port: TCP, UDP or SCTP"),
                value("selector", "Label selector of the Service (default: that of the exposed object)"),
                value("labels", "Labels of the Service, as NAME=VALUE separated by commas").with_short('l'),
                value("external-ip", "Additional external IP address of the Service"),
                value("load-balancer-ip", "IP address to request for the load balancer"),
                value("overrides", "Inline JSON that overrides fields of the generated Service"),
                value("override-type", "Patch type of --overrides: merge (default), strategic or json"),
                value("cluster-ip", "Cluster IP of the Service, or None for a headless Service"),
                value("session-affinity", "Session affinity: None or ClientIP"),
            ],
        ],
    ),
];
