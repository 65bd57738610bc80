//! What `create` makes of flags alone.

use super::{NOTED, OUTPUT, POD, VALIDATE, WRITE, verb};
use crate::cli::flags::{Flag, switch, value};
use crate::cli::verbs::Verb;

const SERVICE: &[Flag] = &[value("tcp", "PORT[:TARGET]; may be repeated"), value("clusterip", "Address, or None")];
const LITERALS: &[Flag] = &[
    value("from-literal", "KEY=VALUE; may be repeated"),
    value("from-file", "[KEY=]FILE or a folder; may be repeated"),
    value("from-env-file", "File with lines KEY=VALUE"),
];
const HASHED: &[Flag] = &[switch("append-hash", "End the name with a hash of what is in the object")];
const SUBJECTS: &[Flag] = &[
    value("clusterrole", "The cluster role that is given"),
    value("serviceaccount", "NAMESPACE:NAME; may be repeated"),
    value("group", "Group; may be repeated"),
    value("user", "User; may be repeated").known_as("subject"),
];
const RULES: &[Flag] = &[
    value("verb", "get,list,…; may be repeated"),
    value("resource", "pods,deployments.apps,pods/log,…; may be repeated"),
    value("resource-name", "Only objects of this name; may be repeated"),
];

pub(in crate::cli::verbs) static VERBS: &[Verb] = &[
    verb("create namespace", "NAME", "Make a namespace", &[OUTPUT, WRITE, VALIDATE, NOTED]),
    verb("create configmap", "NAME", "Make a config map", &[OUTPUT, WRITE, VALIDATE, NOTED, LITERALS, HASHED]),
    verb(
        "create secret generic",
        "NAME",
        "Make a secret",
        &[OUTPUT, WRITE, VALIDATE, NOTED, LITERALS, HASHED, &[value("type", "Type of the secret")]],
    ),
    verb(
        "create secret tls",
        "NAME --cert FILE --key FILE",
        "Make a secret of a certificate",
        &[OUTPUT, WRITE, VALIDATE, NOTED, HASHED, &[value("cert", "File"), value("key", "File")]],
    ),
    verb(
        "create secret docker-registry",
        "NAME",
        "Make a secret for a registry",
        &[
            OUTPUT,
            WRITE,
            VALIDATE,
            NOTED,
            HASHED,
            &[
                value("docker-server", "The registry"),
                value("docker-username", "User"),
                value("docker-password", "Password"),
                value("docker-email", "Address"),
                value("from-file", "Docker's own configuration"),
            ],
        ],
    ),
    verb("create serviceaccount", "NAME", "Make a service account", &[OUTPUT, WRITE, VALIDATE, NOTED]),
    verb(
        "create deployment",
        "NAME --image IMAGE [-- COMMAND]",
        "Make a deployment",
        &[OUTPUT, WRITE, VALIDATE, NOTED, POD, &[value("replicas", "How many pods").or('r')]],
    ),
    verb(
        "create job",
        "NAME --image IMAGE [-- COMMAND] | --from cronjob/NAME",
        "Make a job",
        &[OUTPUT, WRITE, VALIDATE, NOTED, POD, &[value("from", "A cron job to take it of")]],
    ),
    verb(
        "create cronjob",
        "NAME --image IMAGE --schedule '* * * * *'",
        "Make a cron job",
        &[OUTPUT, WRITE, VALIDATE, NOTED, POD, &[value("schedule", "When"), value("restart", "OnFailure or Never")]],
    ),
    verb(
        "create service clusterip",
        "NAME --tcp PORT[:TARGET]",
        "Make a service",
        &[OUTPUT, WRITE, VALIDATE, NOTED, SERVICE],
    ),
    verb(
        "create service nodeport",
        "NAME --tcp PORT[:TARGET]",
        "Make a service with a port on each node",
        &[OUTPUT, WRITE, VALIDATE, NOTED, SERVICE, &[value("node-port", "That port")]],
    ),
    verb(
        "create service loadbalancer",
        "NAME --tcp PORT[:TARGET]",
        "Make a service with a load balancer",
        &[OUTPUT, WRITE, VALIDATE, NOTED, SERVICE],
    ),
    verb(
        "create service externalname",
        "NAME --external-name HOST",
        "Make a service for another host",
        &[OUTPUT, WRITE, VALIDATE, NOTED, SERVICE, &[value("external-name", "The host")]],
    ),
    verb(
        "create ingress",
        "NAME --rule HOST/PATH=SERVICE:PORT[,tls=SECRET]",
        "Make an ingress",
        &[
            OUTPUT,
            WRITE,
            VALIDATE,
            NOTED,
            &[
                value("rule", "A path with * at its end means all below; may be repeated"),
                value("class", "Class of the ingress"),
                value("default-backend", "SERVICE:PORT"),
                value("annotation", "NAME=VALUE; may be repeated"),
            ],
        ],
    ),
    verb("create role", "NAME --verb V --resource R", "Make a role", &[OUTPUT, WRITE, VALIDATE, NOTED, RULES]),
    verb(
        "create clusterrole",
        "NAME --verb V --resource R",
        "Make a cluster role",
        &[
            OUTPUT,
            WRITE,
            VALIDATE,
            NOTED,
            RULES,
            &[
                value("non-resource-url", "Path; may be repeated"),
                value("aggregation-rule", "LABEL=VALUE of the roles whose rules it has"),
            ],
        ],
    ),
    verb(
        "create rolebinding",
        "NAME --role R --user U",
        "Give a role in a namespace",
        &[OUTPUT, WRITE, VALIDATE, NOTED, SUBJECTS, &[value("role", "The role that is given")]],
    ),
    verb(
        "create clusterrolebinding",
        "NAME --clusterrole R --user U",
        "Give a role everywhere",
        &[OUTPUT, WRITE, VALIDATE, NOTED, SUBJECTS],
    ),
    verb(
        "create quota",
        "NAME --hard cpu=1,pods=2",
        "Make a resource quota",
        &[OUTPUT, WRITE, VALIDATE, NOTED, &[value("hard", "Limits"), value("scopes", "Which pods count")]],
    ),
    verb(
        "create poddisruptionbudget",
        "NAME --selector S --min-available N",
        "Make a disruption budget",
        &[
            OUTPUT,
            WRITE,
            VALIDATE,
            NOTED,
            &[
                value("selector", "Labels of the pods"),
                value("min-available", "Number or percentage"),
                value("max-unavailable", "Number or percentage"),
            ],
        ],
    ),
    verb(
        "create priorityclass",
        "NAME --value N",
        "Make a priority class",
        &[
            OUTPUT,
            WRITE,
            VALIDATE,
            NOTED,
            &[
                value("value", "The priority"),
                switch("global-default", "For pods without one"),
                value("description", "What it is for"),
                value("preemption-policy", "PreemptLowerPriority or Never"),
            ],
        ],
    ),
    verb(
        "create token",
        "SERVICEACCOUNT",
        "Make a token of a service account",
        &[
            OUTPUT,
            &[
                value("duration", "How long it holds"),
                value("audience", "For whom; may be repeated"),
                value("bound-object-kind", "Pod, Secret or Node with which it ends"),
                value("bound-object-name", "Its name"),
                value("bound-object-uid", "Its UID"),
            ],
        ],
    ),
];
