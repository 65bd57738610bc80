//! All commands and their flags. Parsing, help and completion use this table.

pub(super) mod cluster_admin;
pub(super) mod containers;
pub(super) mod generators;
pub(super) mod workloads;

use super::Verb;
use crate::cli::flags::{Flag, optional_value, switch, value};

pub(super) const GLOBAL: &[Flag] = &[
    value("namespace", "Namespace to use for this command").with_short('n'),
    value("kubeconfig", "Path to the kubeconfig file"),
    value("context", "Name of the kubeconfig context to use"),
    value("cluster", "Name of the kubeconfig cluster to use"),
    value("user", "Name of the kubeconfig user to use"),
    value("server", "URL of the API server").with_short('s'),
    value("token", "Bearer token for the API server"),
    value("username", "User name for basic authentication to the API server"),
    value("password", "Password for basic authentication to the API server"),
    value("as", "User name to impersonate"),
    value("as-uid", "UID to impersonate"),
    value("as-group", "Group to impersonate; can be repeated"),
    value("as-user-extra", "Extra user attribute to impersonate, as KEY=VALUE; can be repeated"),
    value("certificate-authority", "Path to the CA certificate that verifies the API server"),
    value("client-certificate", "Path to the client certificate for TLS"),
    value("client-key", "Path to the client certificate's private key"),
    switch("insecure-skip-tls-verify", "Do not verify the API server's certificate (insecure)"),
    value("tls-server-name", "Name to verify in the API server's certificate, instead of its host name"),
    value("request-timeout", "Timeout for a single request, such as 30s; 0 means no timeout"),
    switch("warnings-as-errors", "Exit with an error if the server returns warnings"),
    switch("match-server-version", "Fail if the server version differs from the client version"),
    value("cache-dir", "Ignored; accepted for compatibility with upstream kubectl"),
    value("kuberc", "Path to the file with aliases and flag defaults (default ~/.kube/kuberc)"),
    value("log-flush-frequency", "Ignored; accepted for compatibility with upstream kubectl"),
    value("vmodule", "Ignored; accepted for compatibility with upstream kubectl"),
    value("profile", "Ignored; accepted for compatibility with upstream kubectl"),
    value("profile-output", "Ignored; accepted for compatibility with upstream kubectl"),
    switch("disable-compression", "Has no effect: compression is never requested"),
    value("v", "Log verbosity: 6 logs requests, 7 adds request headers, 8 response headers, 9 curl commands")
        .with_short('v'),
    switch("help", "Show help for the command").with_short('h'),
];

const OUTPUT: &[Flag] = &[
    value(
        "output",
        "Output format: json, yaml, kyaml, name, wide, jsonpath=…, custom-columns=…, go-template=…, or …-file=FILE",
    )
    .with_short('o'),
    value("template", "Template to use if -o does not include one"),
    switch("allow-missing-template-keys", "Ignore missing fields in templates (default true)"),
    switch("show-managed-fields", "Include metadata.managedFields in the output"),
];
const FILES: &[Flag] = &[
    value("filename", "Manifest file, directory or URL, or - for standard input; can be repeated").with_short('f'),
    switch("recursive", "Also read the subdirectories of directories given with -f").with_short('R'),
    value("kustomize", "Kustomization directory to build the manifests from").with_short('k'),
];
const SELECT: &[Flag] = &[value("selector", "Label selector to filter on, such as a=b,c in (d,e),!f").with_short('l')];
const FIELDS: &[Flag] = &[value("field-selector", "Field selector to filter on, such as status.phase=Running")];
const ALL: &[Flag] = &[switch("all", "Select all objects of the type in the namespace")];
const ALL_NAMESPACES: &[Flag] = &[switch("all-namespaces", "Select objects in all namespaces").with_short('A')];
const WRITE: &[Flag] = &[
    optional_value("dry-run", "unchanged", "Preview the result without changing anything: none, client or server"),
    value("field-manager", "Field manager name that records ownership of the changed fields"),
    switch("record", "Record this command in the object's change-cause annotation, for rollout history"),
];
const SERVER_SIDE: &[Flag] = &[
    switch("server-side", "Use server-side apply instead of client-side apply; field ownership conflicts are errors"),
    switch("force-conflicts", "With --server-side, take ownership of fields that conflict with other managers"),
    value(
        "prune-allowlist",
        "GROUP/VERSION/KIND to consider for --prune, instead of the default kinds; can be repeated",
    ),
];
const EDITOR: &[Flag] = &[
    value("field-manager", "Field manager name that records ownership of the changed fields"),
    switch("windows-line-endings", "Use Windows (CRLF) line endings in the editor"),
    switch("record", "Record this command in the object's change-cause annotation"),
];
const TIMEOUT: &[Flag] = &[value("timeout", "How long to wait, such as 60s; 0 means no limit")];
const CHUNKS: &[Flag] = &[value("chunk-size", "Number of objects to fetch per list request; 0 disables paging")];
const NO_HEADERS: &[Flag] = &[switch("no-headers", "Do not print column headers")];
const LOCAL: &[Flag] = &[switch("local", "Change the manifests from -f locally, without contacting the server")];
const RAW: &[Flag] = &[value("raw", "Send the request directly to this API path")];
const OVERWRITE: &[Flag] = &[switch("overwrite", "Allow existing values to be replaced")];
const CONTAINER: &[Flag] = &[value("container", "Name of the container").with_short('c')];
const CONTAINERS: &[Flag] =
    &[value("containers", "Names of the containers to change; * is a wildcard").with_short('c')];
const STREAMS: &[Flag] = &[
    switch("stdin", "Pass standard input to the container").with_short('i'),
    switch("tty", "Allocate a TTY for the container").with_short('t'),
    switch("quiet", "Print only the output of the remote session").with_short('q'),
];
const METRICS: &[Flag] = &[
    value("sort-by", "Sort by cpu or memory"),
    switch("show-swap", "Also show swap usage"),
    switch("use-protocol-buffers", "Ignored; accepted for compatibility with upstream kubectl"),
];
const DETACH_KEYS: &[Flag] =
    &[value("detach-keys", "Key sequence that detaches from the container (default ctrl-p,ctrl-q)")];
const VALIDATE: &[Flag] =
    &[optional_value("validate", "strict", "How to handle unknown fields: strict, warn or ignore")];
const METADATA: &[Flag] = &[
    switch("list", "List the current labels or annotations"),
    value("resource-version", "Update only if the object has this resourceVersion"),
];
const SAVE_CONFIG: &[Flag] =
    &[switch("save-config", "Save the object in its last-applied annotation, for a later kubectl apply")];
const SUBRESOURCE: &[Flag] = &[value("subresource", "Subresource to use instead of the object: status or scale")];
const POD_RUNNING_TIMEOUT: &[Flag] = &[value("pod-running-timeout", "How long to wait for a running pod, such as 1m")];
const POD: &[Flag] = &[value("image", "Container image to run"), value("port", "Port that the container exposes")];

const fn verb(name: &'static str, usage: &'static str, about: &'static str, flags: &'static [&'static [Flag]]) -> Verb {
    Verb { name, usage, about, flags }
}

pub(super) static VERBS: &[Verb] = &[
    verb(
        "get",
        "TYPE[,TYPE] [NAME…] | TYPE/NAME… | -f FILE",
        "Display one or more objects",
        &[
            OUTPUT,
            FILES,
            SELECT,
            FIELDS,
            ALL_NAMESPACES,
            NO_HEADERS,
            SUBRESOURCE,
            CHUNKS,
            &[
                switch("watch", "After listing the objects, watch for changes").with_short('w'),
                switch("watch-only", "Watch for changes without listing the objects first"),
                switch("output-watch-events", "Show the event type of each change when watching"),
                value("sort-by", "JSONPath of the field to sort by, such as .metadata.creationTimestamp"),
                switch("show-labels", "Show all labels in the last column"),
                switch("show-kind", "Prefix each name with its resource type"),
                value("label-columns", "Labels to show as columns, separated by commas").with_short('L'),
                switch("ignore-not-found", "Do not fail if an object does not exist"),
                value("raw", "Request this API path and print the response unchanged"),
                switch(
                    "server-print",
                    "Use the server's table columns (default true); if false, show only name and age",
                ),
            ],
        ],
    ),
    verb(
        "describe",
        "TYPE [NAME…] | TYPE/NAME | -f FILE",
        "Show details of objects, including related objects and events",
        &[FILES, SELECT, ALL_NAMESPACES, CHUNKS, &[switch("show-events", "Show the object's events (default true)")]],
    ),
    verb(
        "apply",
        "-f FILE",
        "Create or update objects from manifests",
        &[
            OUTPUT,
            FILES,
            WRITE,
            VALIDATE,
            SELECT,
            ALL,
            TIMEOUT,
            SUBRESOURCE,
            SERVER_SIDE,
            &[
                switch(
                    "prune",
                    "Delete previously applied objects that are not in the manifests; requires -l, --all or --applyset",
                ),
                value(
                    "applyset",
                    "ApplySet parent that tracks the applied objects for --prune, as [TYPE/]NAME (default type: secret)",
                ),
                switch("force", "Delete and recreate objects that cannot be updated"),
                value("grace-period", "Termination grace period in seconds for objects that are deleted"),
                optional_value("cascade", "background", "How to delete dependents: background, foreground or orphan"),
                switch("wait", "Has no effect: --force always waits for the deletion"),
                switch("overwrite", "Overwrite fields that have changed since the last apply (default: true)"),
                switch("openapi-patch", "Has no effect: patches always use the built-in schemas"),
            ],
        ],
    ),
    verb(
        "apply view-last-applied",
        "TYPE NAME | TYPE/NAME",
        "Show the last-applied configuration of objects",
        &[OUTPUT, FILES, SELECT, ALL],
    ),
    verb(
        "apply edit-last-applied",
        "TYPE NAME | TYPE/NAME | -f FILE",
        "Edit the last-applied configuration of objects",
        &[OUTPUT, FILES, SELECT, VALIDATE, EDITOR],
    ),
    verb(
        "apply set-last-applied",
        "-f FILE",
        "Set the last-applied annotation from a manifest, without other changes",
        &[OUTPUT, FILES, WRITE, &[switch("create-annotation", "Create the last-applied annotation if it is missing")]],
    ),
    verb(
        "create",
        "-f FILE | TYPE NAME …",
        "Create objects from manifests or flags",
        &[
            OUTPUT,
            FILES,
            WRITE,
            VALIDATE,
            SAVE_CONFIG,
            RAW,
            SELECT,
            &[
                switch("edit", "Edit the manifests before creating the objects"),
                switch("windows-line-endings", "Use Windows (CRLF) line endings with --edit"),
            ],
        ],
    ),
    verb(
        "replace",
        "-f FILE",
        "Replace objects with the contents of manifests",
        &[
            OUTPUT,
            FILES,
            WRITE,
            VALIDATE,
            TIMEOUT,
            SUBRESOURCE,
            RAW,
            SAVE_CONFIG,
            &[
                switch("force", "Delete and recreate the objects"),
                value("grace-period", "Termination grace period in seconds, with --force"),
                switch("wait", "Wait until the old objects are deleted, with --force"),
                value("cascade", "How to delete dependents with --force: background, foreground or orphan"),
            ],
        ],
    ),
    verb(
        "edit",
        "TYPE NAME | TYPE/NAME | -f FILE",
        "Edit objects in an editor (KUBE_EDITOR, EDITOR or vi)",
        &[
            OUTPUT,
            FILES,
            SUBRESOURCE,
            SELECT,
            VALIDATE,
            SAVE_CONFIG,
            EDITOR,
            &[switch("output-patch", "Print the patch that is sent to the server")],
        ],
    ),
    verb(
        "patch",
        "TYPE NAME -p PATCH",
        "Update fields of objects with a patch",
        &[
            OUTPUT,
            FILES,
            WRITE,
            SUBRESOURCE,
            LOCAL,
            &[
                value("patch", "Patch to apply, in JSON or YAML").with_short('p'),
                value("patch-file", "Path to a file that contains the patch"),
                value("type", "Patch type: strategic (default), merge or json"),
            ],
        ],
    ),
    verb(
        "delete",
        "TYPE NAME… | TYPE -l SELECTOR | TYPE --all | -f FILE",
        "Delete objects",
        &[
            OUTPUT,
            FILES,
            SELECT,
            FIELDS,
            ALL,
            ALL_NAMESPACES,
            TIMEOUT,
            RAW,
            &[
                optional_value(
                    "dry-run",
                    "unchanged",
                    "Preview the result without deleting anything: none, client or server",
                ),
                value("grace-period", "Termination grace period in seconds"),
                switch("force", "Delete immediately, without waiting for the node; the pod may keep running there"),
                switch("now", "Use a grace period of one second"),
                switch("wait", "Wait until the objects are deleted (default true)"),
                optional_value("cascade", "background", "How to delete dependents: background, foreground or orphan"),
                switch("ignore-not-found", "Do not fail if an object does not exist"),
                switch("interactive", "Ask for confirmation before deleting").with_short('i'),
            ],
        ],
    ),
    verb(
        "top node",
        "[NAME]",
        "Show the CPU and memory usage of nodes",
        &[
            SELECT,
            NO_HEADERS,
            METRICS,
            &[switch("show-capacity", "Show percentages of capacity instead of allocatable")],
        ],
    ),
    verb(
        "top pod",
        "[NAME]",
        "Show the CPU and memory usage of pods",
        &[
            SELECT,
            FIELDS,
            ALL_NAMESPACES,
            NO_HEADERS,
            METRICS,
            &[switch("containers", "Show the usage of each container"), switch("sum", "Also show the total usage")],
        ],
    ),
    verb(
        "explain",
        "TYPE[.FIELD…]",
        "Show the documentation of a resource and its fields",
        &[&[
            switch("recursive", "List all nested fields").with_short('R'),
            value("max-depth", "Maximum depth for --recursive; 0 means no limit"),
            value("api-version", "API version of the resource to explain"),
            value("output", "Output format: plaintext or plaintext-openapiv2").with_short('o'),
        ]],
    ),
    verb(
        "wait",
        "TYPE/NAME --for CONDITION",
        "Wait until objects meet a condition",
        &[
            OUTPUT,
            FILES,
            SELECT,
            FIELDS,
            ALL,
            ALL_NAMESPACES,
            &[
                value(
                    "for",
                    "Condition to wait for: create, delete, condition=NAME[=VALUE] or jsonpath={PATH}[=VALUE]; can be repeated",
                ),
                value("timeout", "How long to wait in total (default 30s); 0 checks only once"),
                switch("local", "Check the manifests from -f, without contacting the server"),
            ],
        ],
    ),
    verb(
        "events",
        "",
        "List events",
        &[
            OUTPUT,
            ALL_NAMESPACES,
            NO_HEADERS,
            CHUNKS,
            &[
                value("for", "Show only the events of this object, as TYPE/NAME"),
                value("types", "Show only these event types: Normal, Warning"),
                switch("watch", "After listing the events, watch for new ones").with_short('w'),
            ],
        ],
    ),
    verb(
        "label",
        "TYPE NAME LABEL=VALUE… | LABEL-",
        "Set or remove labels",
        &[OUTPUT, FILES, SELECT, FIELDS, ALL, ALL_NAMESPACES, WRITE, OVERWRITE, METADATA, LOCAL],
    ),
    verb(
        "annotate",
        "TYPE NAME NAME=VALUE… | NAME-",
        "Set or remove annotations",
        &[OUTPUT, FILES, SELECT, FIELDS, ALL, ALL_NAMESPACES, WRITE, OVERWRITE, METADATA, LOCAL],
    ),
];
