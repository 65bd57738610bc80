//! Commands for nodes, authorization, kubeconfigs and cluster information.

use super::{
    ALL, ALL_NAMESPACES, CHUNKS, FILES, NO_HEADERS, OUTPUT, OVERWRITE, SELECT, SERVER_SIDE, TIMEOUT, WRITE, verb,
};
use crate::cli::flags::{Flag, switch, value};
use crate::cli::verbs::Verb;

const FORCE_DECISION: &[Flag] = &[switch("force", "Update the request even if it already has this decision")];
const EMBED: &[Flag] = &[switch("embed-certs", "Embed the certificate and key files in the kubeconfig")];
const PROXY: &[Flag] = &[value("proxy-url", "URL of the proxy for this cluster")];
const CREDENTIAL_PLUGINS: &[Flag] = &[
    value("exec-command", "Command of the exec credential plugin"),
    value("exec-api-version", "API version of the exec credential plugin, such as client.authentication.k8s.io/v1"),
    value("exec-arg", "Argument for the exec credential plugin; can be repeated"),
    value(
        "exec-env",
        "Environment variable for the exec credential plugin, as KEY=VALUE, or KEY- to remove it; can be repeated",
    ),
    value("exec-interactive-mode", "Whether the exec credential plugin may prompt: Never, IfAvailable or Always"),
    switch("exec-provide-cluster-info", "Pass cluster information to the exec credential plugin"),
    value("auth-provider", "Name of the auth provider, such as oidc"),
    value("auth-provider-arg", "Auth provider setting, as KEY=VALUE, or KEY- to remove it; can be repeated"),
];

pub(in crate::cli::verbs) static VERBS: &[Verb] = &[
    verb("cordon", "NODE…", "Mark nodes as unschedulable", &[SELECT, WRITE]),
    verb("uncordon", "NODE…", "Mark nodes as schedulable", &[SELECT, WRITE]),
    verb(
        "drain",
        "NODE…",
        "Cordon nodes and evict their pods",
        &[
            SELECT,
            WRITE,
            TIMEOUT,
            CHUNKS,
            &[
                switch("ignore-daemonsets", "Continue if there are DaemonSet pods, and leave them running"),
                switch("delete-emptydir-data", "Continue if pods use emptyDir volumes, whose data is lost"),
                switch("force", "Continue if there are pods without a controller, which are not recreated"),
                value("grace-period", "Termination grace period for each pod, in seconds"),
                value("pod-selector", "Drain only the pods that match this label selector"),
                switch("disable-eviction", "Delete pods instead of evicting them, bypassing PodDisruptionBudgets"),
                value(
                    "skip-wait-for-delete-timeout",
                    "Do not wait for pods whose deletion timestamp is older than this many seconds",
                ),
            ],
        ],
    ),
    verb(
        "taint",
        "node NAME KEY[=VALUE]:EFFECT… | KEY[:EFFECT]-",
        "Add or remove taints on nodes",
        &[
            OUTPUT,
            SELECT,
            ALL,
            WRITE,
            OVERWRITE,
            &[value("validate", "Ignored; accepted for compatibility with upstream kubectl")],
        ],
    ),
    verb(
        "diff",
        "-f FILE",
        "Show what apply would change",
        &[
            FILES,
            SELECT,
            WRITE,
            SERVER_SIDE,
            &[
                switch("prune", "Include the objects that apply --prune would delete"),
                switch("show-managed-fields", "Include metadata.managedFields in the diff"),
                switch("show-secrets", "Show the values of Secrets instead of masking them"),
                value("concurrency", "Ignored; accepted for compatibility with upstream kubectl"),
            ],
        ],
    ),
    verb(
        "kustomize",
        "[DIR]",
        "Build a kustomization and print its objects",
        &[&[
            value("output", "Write the output to this file").with_short('o'),
            value("load-restrictor", "Set to LoadRestrictionsNone to allow files outside the kustomization directory"),
            value("reorder", "Output order: legacy, or none to keep the input order"),
            switch("enable-helm", "Ignored: Helm charts are not supported"),
            value("helm-command", "Ignored: Helm charts are not supported"),
            value("helm-api-versions", "Ignored: Helm charts are not supported"),
            value("helm-kube-version", "Ignored: Helm charts are not supported"),
            switch("helm-debug", "Ignored: Helm charts are not supported"),
            switch("enable-alpha-plugins", "Ignored: Kustomize plugins are not supported"),
            switch("enable-exec", "Ignored: Kustomize plugins are not supported"),
            switch("network", "Ignored: Kustomize plugins are not supported"),
            value("network-name", "Ignored: Kustomize plugins are not supported"),
            value("mount", "Ignored: Kustomize plugins are not supported"),
            value("env", "Ignored: Kustomize plugins are not supported").with_short('e'),
            switch("as-current-user", "Ignored: Kustomize plugins are not supported"),
            switch("enable-managedby-label", "Add the app.kubernetes.io/managed-by label to all objects"),
        ]],
    ),
    verb("certificate approve", "NAME…", "Approve CertificateSigningRequests", &[OUTPUT, FILES, FORCE_DECISION]),
    verb("certificate deny", "NAME…", "Deny CertificateSigningRequests", &[OUTPUT, FILES, FORCE_DECISION]),
    verb(
        "plugin list",
        "",
        "List the kubectl-NAME plugins in PATH",
        &[&[switch("name-only", "Print only the plugins' names, without their directories")]],
    ),
    verb(
        "auth can-i",
        "VERB TYPE[/NAME] | --list",
        "Check whether an action is allowed",
        &[
            ALL_NAMESPACES,
            NO_HEADERS,
            &[
                switch("list", "List all allowed actions"),
                switch("quiet", "Print nothing and report the result in the exit code").with_short('q'),
                value("subresource", "Subresource to check, such as log or exec"),
            ],
        ],
    ),
    verb("auth whoami", "", "Show the current user and groups", &[OUTPUT]),
    verb(
        "auth reconcile",
        "-f FILE",
        "Add missing rules and subjects to RBAC roles and bindings",
        &[
            OUTPUT,
            FILES,
            WRITE,
            &[
                switch("remove-extra-permissions", "Remove rules that are not in the manifest from roles"),
                switch("remove-extra-subjects", "Remove subjects that are not in the manifest from bindings"),
            ],
        ],
    ),
    verb(
        "config view",
        "",
        "Show the merged kubeconfig",
        &[
            OUTPUT,
            &[
                switch("minify", "Show only the entries that the current context uses"),
                switch("merge", "Ignored: all kubeconfig files are merged, unless --kubeconfig names one"),
                switch("raw", "Show certificates, keys and tokens instead of redacting them"),
                switch("flatten", "Embed referenced files and show secrets, to make a self-contained kubeconfig"),
            ],
        ],
    ),
    verb("config get-contexts", "[NAME]", "List the contexts in the kubeconfig", &[OUTPUT, NO_HEADERS]),
    verb("config get-clusters", "", "List the clusters in the kubeconfig", &[]),
    verb("config get-users", "", "List the users in the kubeconfig", &[]),
    verb("config current-context", "", "Show the current context", &[]),
    verb("config use-context", "NAME", "Set the current context", &[]),
    verb(
        "config set-context",
        "NAME | --current",
        "Add or update a context with --namespace, --cluster and --user",
        &[&[switch("current", "Update the current context")]],
    ),
    verb("config delete-context", "NAME", "Delete a context from the kubeconfig", &[]),
    verb("config rename-context", "OLD NEW", "Rename a context", &[]),
    verb(
        "config set-cluster",
        "NAME --server URL --certificate-authority FILE",
        "Add or update a cluster in the kubeconfig",
        &[EMBED, PROXY],
    ),
    verb(
        "config set-credentials",
        "NAME --token TOKEN | --client-certificate FILE --client-key FILE",
        "Add or update a user in the kubeconfig",
        &[
            EMBED,
            CREDENTIAL_PLUGINS,
            &[
                value("username", "User name for basic authentication"),
                value("password", "Password for basic authentication"),
            ],
        ],
    ),
    verb("config delete-cluster", "NAME", "Delete a cluster from the kubeconfig", &[]),
    verb("config delete-user", "NAME", "Delete a user from the kubeconfig", &[]),
    verb(
        "config set",
        "current-context | LIST.NAME.FIELD VALUE",
        "Set a property in the kubeconfig",
        &[&[switch("set-raw-bytes", "Treat the value of a -data property as raw bytes instead of base64")]],
    ),
    verb("config unset", "current-context | LIST.NAME", "Remove a property from the kubeconfig", &[]),
    verb("kuberc view", "", "Show the kuberc file with aliases and flag defaults", &[OUTPUT]),
    verb(
        "kuberc set",
        "--section SECTION --command COMMAND",
        "Set an alias, flag defaults or the credential plugin policy in the kuberc file",
        &[
            OVERWRITE,
            &[
                value("section", "Section to change: defaults, aliases or credentialplugin"),
                value("command", "Command to set defaults for, or that the alias runs"),
                value("name", "Name of the alias"),
                value("option", "Flag default, as FLAG=VALUE; can be repeated"),
                value("prependarg", "Argument that the alias inserts before the user's arguments; can be repeated"),
                value("appendarg", "Argument that the alias adds after the user's arguments; can be repeated"),
                value("policy", "Which credential plugins may run: AllowAll, DenyAll or Allowlist"),
                value("allowlist-entry", "Credential plugin to allow, as command=PROGRAM; can be repeated"),
            ],
        ],
    ),
    verb(
        "api-resources",
        "",
        "List the resource types that the server supports",
        &[
            OUTPUT,
            NO_HEADERS,
            &[
                value("api-group", "List only resources in this API group"),
                switch("namespaced", "List only namespaced resources, or only cluster-scoped ones if false"),
                value("verbs", "List only resources that support these verbs"),
                value("categories", "List only resources in these categories"),
                value("sort-by", "Sort by name or kind"),
                switch("cached", "Ignored; accepted for compatibility with upstream kubectl"),
            ],
        ],
    ),
    verb("api-versions", "", "List the API groups and versions that the server supports", &[]),
    verb(
        "version",
        "",
        "Show the client and server versions",
        &[OUTPUT, &[switch("client", "Show only the client version")]],
    ),
    verb("cluster-info", "", "Show the addresses of the control plane and cluster services", &[]),
    verb(
        "cluster-info dump",
        "",
        "Dump cluster state and logs for troubleshooting",
        &[
            OUTPUT,
            ALL_NAMESPACES,
            &[
                value("output-directory", "Directory to write the dump to (default: standard output)"),
                value(
                    "namespaces",
                    "Namespaces to dump, separated by commas (default: kube-system and the current namespace)",
                ),
                value("pod-running-timeout", "Ignored; accepted for compatibility with upstream kubectl"),
            ],
        ],
    ),
    verb(
        "proxy",
        "",
        "Run a local proxy to the API server that uses your credentials",
        &[&[
            value("port", "Port to listen on (default 8001); 0 picks a free port").with_short('p'),
            value("address", "IP address to listen on (default 127.0.0.1)"),
            value("unix-socket", "Listen on this Unix socket instead of a port").with_short('u'),
            value("api-prefix", "Path prefix to serve the API under"),
            value("www", "Also serve static files from this directory").with_short('w'),
            value("www-prefix", "Path prefix for the static files of --www (default /static/)").with_short('P'),
            value("accept-hosts", "Regular expressions for the Host headers to accept, separated by commas"),
            value("accept-paths", "Regular expressions for the paths to accept, separated by commas"),
            value("reject-paths", "Regular expressions for the paths to reject, separated by commas"),
            value("reject-methods", "Regular expressions for the HTTP methods to reject, separated by commas"),
            switch("disable-filter", "Disable request filtering; this exposes the proxy to cross-site request forgery"),
            switch("append-server-path", "Has no effect: the path of the server URL is always used"),
            value("keepalive", "Ignored; accepted for compatibility with upstream kubectl"),
        ]],
    ),
    verb("completion", "bash | zsh | fish", "Print a shell completion script", &[]),
];
