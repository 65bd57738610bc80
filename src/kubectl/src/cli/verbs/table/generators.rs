//! The `create` subcommands, which generate objects from flags.

use super::{OUTPUT, POD, SAVE_CONFIG, VALIDATE, WRITE, verb};
use crate::cli::flags::{Flag, switch, value};
use crate::cli::verbs::Verb;

const SERVICE: &[Flag] = &[
    value("tcp", "Port mapping, as PORT[:TARGET]; can be repeated"),
    value("clusterip", "Cluster IP of the Service, or None for a headless Service"),
];
const LITERALS: &[Flag] = &[
    value("from-literal", "Entry to add, as KEY=VALUE; can be repeated"),
    value("from-file", "File to add, as [KEY=]FILE, or a directory of files; can be repeated"),
    value("from-env-file", "File of KEY=VALUE lines to add as entries"),
];
const HASHED: &[Flag] = &[switch("append-hash", "Append a hash of the contents to the name")];
const SUBJECTS: &[Flag] = &[
    value("clusterrole", "ClusterRole to bind"),
    value("serviceaccount", "ServiceAccount to bind to the role, as NAMESPACE:NAME; can be repeated"),
    value("group", "Group to bind to the role; can be repeated"),
    value("user", "User to bind to the role; can be repeated").with_key("subject"),
];
const RULES: &[Flag] = &[
    value("verb", "Verbs to allow, such as get,list; can be repeated"),
    value("resource", "Resources that the rule applies to, such as pods,deployments.apps,pods/log; can be repeated"),
    value("resource-name", "Restrict the rule to objects with this name; can be repeated"),
];

pub(in crate::cli::verbs) static VERBS: &[Verb] = &[
    verb("create namespace", "NAME", "Create a Namespace", &[OUTPUT, WRITE, VALIDATE, SAVE_CONFIG]),
    verb("create configmap", "NAME", "Create a ConfigMap", &[OUTPUT, WRITE, VALIDATE, SAVE_CONFIG, LITERALS, HASHED]),
    verb(
        "create secret generic",
        "NAME",
        "Create a Secret from files or literal values",
        &[OUTPUT, WRITE, VALIDATE, SAVE_CONFIG, LITERALS, HASHED, &[value("type", "Type of the Secret")]],
    ),
    verb(
        "create secret tls",
        "NAME --cert FILE --key FILE",
        "Create a TLS Secret",
        &[
            OUTPUT,
            WRITE,
            VALIDATE,
            SAVE_CONFIG,
            HASHED,
            &[
                value("cert", "Path to the PEM-encoded certificate"),
                value("key", "Path to the PEM-encoded private key"),
            ],
        ],
    ),
    verb(
        "create secret docker-registry",
        "NAME",
        "Create a Secret for pulling images from a registry",
        &[
            OUTPUT,
            WRITE,
            VALIDATE,
            SAVE_CONFIG,
            HASHED,
            &[
                value("docker-server", "Address of the registry"),
                value("docker-username", "User name for the registry"),
                value("docker-password", "Password for the registry"),
                value("docker-email", "Email address for the registry"),
                value("from-file", "Path to a Docker config.json with the credentials"),
            ],
        ],
    ),
    verb("create serviceaccount", "NAME", "Create a ServiceAccount", &[OUTPUT, WRITE, VALIDATE, SAVE_CONFIG]),
    verb(
        "create deployment",
        "NAME --image IMAGE [-- COMMAND]",
        "Create a Deployment",
        &[OUTPUT, WRITE, VALIDATE, SAVE_CONFIG, POD, &[value("replicas", "Number of replicas").with_short('r')]],
    ),
    verb(
        "create job",
        "NAME --image IMAGE [-- COMMAND] | --from cronjob/NAME",
        "Create a Job",
        &[
            OUTPUT,
            WRITE,
            VALIDATE,
            SAVE_CONFIG,
            POD,
            &[value("from", "CronJob to create the Job from, as cronjob/NAME")],
        ],
    ),
    verb(
        "create cronjob",
        "NAME --image IMAGE --schedule '* * * * *'",
        "Create a CronJob",
        &[
            OUTPUT,
            WRITE,
            VALIDATE,
            SAVE_CONFIG,
            POD,
            &[
                value("schedule", "Schedule in cron format"),
                value("restart", "Restart policy of the pods: OnFailure or Never"),
            ],
        ],
    ),
    verb(
        "create service clusterip",
        "NAME --tcp PORT[:TARGET]",
        "Create a ClusterIP Service",
        &[OUTPUT, WRITE, VALIDATE, SAVE_CONFIG, SERVICE],
    ),
    verb(
        "create service nodeport",
        "NAME --tcp PORT[:TARGET]",
        "Create a NodePort Service",
        &[OUTPUT, WRITE, VALIDATE, SAVE_CONFIG, SERVICE, &[value("node-port", "Port to open on each node")]],
    ),
    verb(
        "create service loadbalancer",
        "NAME --tcp PORT[:TARGET]",
        "Create a LoadBalancer Service",
        &[OUTPUT, WRITE, VALIDATE, SAVE_CONFIG, SERVICE],
    ),
    verb(
        "create service externalname",
        "NAME --external-name HOST",
        "Create an ExternalName Service",
        &[
            OUTPUT,
            WRITE,
            VALIDATE,
            SAVE_CONFIG,
            SERVICE,
            &[value("external-name", "DNS name that the Service points to")],
        ],
    ),
    verb(
        "create ingress",
        "NAME --rule HOST/PATH=SERVICE:PORT[,tls=SECRET]",
        "Create an Ingress",
        &[
            OUTPUT,
            WRITE,
            VALIDATE,
            SAVE_CONFIG,
            &[
                value(
                    "rule",
                    "Rule, as HOST/PATH=SERVICE:PORT[,tls[=SECRET]]; a path ending in * is a prefix; can be repeated",
                ),
                value("class", "IngressClass of the Ingress"),
                value("default-backend", "Default backend, as SERVICE:PORT"),
                value("annotation", "Annotation to set, as NAME=VALUE; can be repeated"),
            ],
        ],
    ),
    verb("create role", "NAME --verb V --resource R", "Create a Role", &[OUTPUT, WRITE, VALIDATE, SAVE_CONFIG, RULES]),
    verb(
        "create clusterrole",
        "NAME --verb V --resource R",
        "Create a ClusterRole",
        &[
            OUTPUT,
            WRITE,
            VALIDATE,
            SAVE_CONFIG,
            RULES,
            &[
                value("non-resource-url", "Non-resource URL that the rule applies to; can be repeated"),
                value("aggregation-rule", "Aggregate the rules of the ClusterRoles with this LABEL=VALUE"),
            ],
        ],
    ),
    verb(
        "create rolebinding",
        "NAME --role R --user U",
        "Create a RoleBinding",
        &[OUTPUT, WRITE, VALIDATE, SAVE_CONFIG, SUBJECTS, &[value("role", "Role to bind")]],
    ),
    verb(
        "create clusterrolebinding",
        "NAME --clusterrole R --user U",
        "Create a ClusterRoleBinding",
        &[OUTPUT, WRITE, VALIDATE, SAVE_CONFIG, SUBJECTS],
    ),
    verb(
        "create quota",
        "NAME --hard cpu=1,pods=2",
        "Create a ResourceQuota",
        &[
            OUTPUT,
            WRITE,
            VALIDATE,
            SAVE_CONFIG,
            &[
                value("hard", "Hard limits, as RESOURCE=QUANTITY separated by commas"),
                value("scopes", "Quota scopes that select the pods to count"),
            ],
        ],
    ),
    verb(
        "create poddisruptionbudget",
        "NAME --selector S --min-available N",
        "Create a PodDisruptionBudget",
        &[
            OUTPUT,
            WRITE,
            VALIDATE,
            SAVE_CONFIG,
            &[
                value("selector", "Label selector of the pods to protect"),
                value("min-available", "Minimum number or percentage of available pods"),
                value("max-unavailable", "Maximum number or percentage of unavailable pods"),
            ],
        ],
    ),
    verb(
        "create priorityclass",
        "NAME --value N",
        "Create a PriorityClass",
        &[
            OUTPUT,
            WRITE,
            VALIDATE,
            SAVE_CONFIG,
            &[
                value("value", "Priority value of the class"),
                switch("global-default", "Use this class for pods that name no PriorityClass"),
                value("description", "Description of when to use this class"),
                value("preemption-policy", "Preemption policy: PreemptLowerPriority or Never"),
            ],
        ],
    ),
    verb(
        "create token",
        "SERVICEACCOUNT",
        "Request a token for a ServiceAccount",
        &[
            OUTPUT,
            &[
                value("duration", "Requested lifetime of the token, such as 1h"),
                value("audience", "Audience of the token; can be repeated"),
                value("bound-object-kind", "Kind of the object to bind the token to: Pod, Secret or Node"),
                value(
                    "bound-object-name",
                    "Name of the object to bind the token to; the token expires when the object is deleted",
                ),
                value("bound-object-uid", "UID of the object to bind the token to"),
            ],
        ],
    ),
];
