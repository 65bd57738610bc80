//! All verbs with their flags: parsing, help and completion read this table.

pub(super) mod caring;
pub(super) mod containers;
pub(super) mod creating;
pub(super) mod workloads;

use super::Verb;
use crate::cli::flags::{Flag, perhaps, switch, value};

pub(super) const GLOBAL: &[Flag] = &[
    value("namespace", "The namespace that is meant").or('n'),
    value("kubeconfig", "File that says where clusters are"),
    value("context", "Context of the kubeconfig"),
    value("cluster", "Cluster of the kubeconfig"),
    value("user", "User of the kubeconfig"),
    value("server", "Address of the API server").or('s'),
    value("token", "Bearer token"),
    value("username", "User of a server that asks for passwords"),
    value("password", "His password"),
    value("as", "Act as this user"),
    value("as-uid", "Act with this UID"),
    value("as-group", "Act as a member of this group; may be repeated"),
    value("as-user-extra", "Act with this KEY=VALUE; may be repeated"),
    value("certificate-authority", "File of the CA that is trusted"),
    value("client-certificate", "File of the client's certificate"),
    value("client-key", "File of its key"),
    switch("insecure-skip-tls-verify", "Take any server for the right one"),
    value("tls-server-name", "Name that the server's certificate must be for"),
    value("request-timeout", "How long a single request may take"),
    switch("warnings-as-errors", "Fail where the server warns"),
    switch("match-server-version", "Fail where the server has another version than this program"),
    value("cache-dir", "Ignored"),
    value("kuberc", "File with verbs and defaults of your own, ~/.kube/kuberc unless given"),
    value("log-flush-frequency", "Ignored"),
    value("vmodule", "Ignored"),
    value("profile", "Ignored"),
    value("profile-output", "Ignored"),
    switch("disable-compression", "Always so"),
    value("v", "Tell what goes on: 6 for each request, 7 with its headers, 8 with the answer's, 9 for curl").or('v'),
    switch("help", "Say what a verb does").or('h'),
];

const OUTPUT: &[Flag] = &[
    value("output", "json, yaml, kyaml, name, wide, jsonpath=…, custom-columns=…, go-template=…; …-file=FILE").or('o'),
    value("template", "The template, where -o names none"),
    switch("allow-missing-template-keys", "A field that is not there is no error in templates, unless =false"),
    switch("show-managed-fields", "With who set what"),
];
const FILES: &[Flag] = &[
    value("filename", "File, folder, URL, or - for standard input; may be repeated").or('f'),
    switch("recursive", "With folders below the folder").or('R'),
    value("kustomize", "Folder with a kustomization").or('k'),
];
const SELECT: &[Flag] = &[value("selector", "Only objects with these labels: a=b,c in (d,e),!f").or('l')];
const FIELDS: &[Flag] = &[value("field-selector", "Only objects with these fields: status.phase=Running")];
const ALL: &[Flag] = &[switch("all", "All objects of the type, in the namespace")];
const EVERYWHERE: &[Flag] = &[switch("all-namespaces", "In all namespaces").or('A')];
const WRITE: &[Flag] = &[
    perhaps("dry-run", "unchanged", "none, client or server: say what would be done"),
    value("field-manager", "Name under which fields are set"),
    switch("record", "Note the command in the object, for rollout history"),
];
const MERGE: &[Flag] = &[
    switch("server-side", "Say nothing of what was there before; conflicts are errors"),
    switch("force-conflicts", "Take over what others have set"),
    value("prune-allowlist", "GROUP/VERSION/KIND that is pruned; may be repeated"),
];
const EDITED: &[Flag] = &[
    value("field-manager", "Name under which fields are set"),
    switch("windows-line-endings", "End lines as Windows does"),
    switch("record", "Note the command in the object"),
];
const TIMEOUT: &[Flag] = &[value("timeout", "How long to wait, such as 60s; 0 for as long as it takes")];
const CHUNKS: &[Flag] = &[value("chunk-size", "Objects that are asked for at once; 0 for all")];
const HEADLESS: &[Flag] = &[switch("no-headers", "Without the names of columns")];
const LOCAL: &[Flag] = &[switch("local", "Change the objects of -f alone, without a server")];
const RAW: &[Flag] = &[value("raw", "A path of the API that is called as it is")];
const OVERWRITE: &[Flag] = &[switch("overwrite", "Replace what has another value")];
const CONTAINER: &[Flag] = &[value("container", "The container that is meant").or('c')];
const CONTAINERS: &[Flag] = &[value("containers", "The containers that are meant; * for all").or('c')];
const STREAMS: &[Flag] = &[
    switch("stdin", "Pass standard input on").or('i'),
    switch("tty", "As a terminal").or('t'),
    switch("quiet", "Say less").or('q'),
];
const METRICS: &[Flag] = &[
    value("sort-by", "cpu or memory"),
    switch("show-swap", "With memory on disks"),
    switch("use-protocol-buffers", "Ignored"),
];
const LEAVE: &[Flag] = &[value("detach-keys", "Keys that leave the container to itself, ctrl-p,ctrl-q unless given")];
const VALIDATE: &[Flag] = &[perhaps("validate", "strict", "strict, warn or ignore: what to do about unknown fields")];
const NOTES: &[Flag] = &[switch("list", "Show them"), value("resource-version", "Only if the object has this version")];
const NOTED: &[Flag] = &[switch("save-config", "Note the object for kubectl apply")];
const SUBRESOURCE: &[Flag] = &[value("subresource", "status or scale")];
const PATIENCE: &[Flag] = &[value("pod-running-timeout", "How long to wait until a pod runs")];
const POD: &[Flag] = &[value("image", "Image of the container"), value("port", "Port of the container")];

const fn verb(name: &'static str, usage: &'static str, about: &'static str, flags: &'static [&'static [Flag]]) -> Verb {
    Verb { name, usage, about, flags }
}

pub(super) static VERBS: &[Verb] = &[
    verb(
        "get",
        "TYPE[,TYPE] [NAME…] | TYPE/NAME… | -f FILE",
        "Show objects",
        &[
            OUTPUT,
            FILES,
            SELECT,
            FIELDS,
            EVERYWHERE,
            HEADLESS,
            SUBRESOURCE,
            CHUNKS,
            &[
                switch("watch", "Go on with each change").or('w'),
                switch("watch-only", "Changes alone"),
                switch("output-watch-events", "With what happened to each object"),
                value("sort-by", "Path of a field, such as .metadata.creationTimestamp"),
                switch("show-labels", "With all labels"),
                switch("show-kind", "With types before names"),
                value("label-columns", "Labels with columns of their own").or('L'),
                switch("ignore-not-found", "What is not there is no error"),
                value("raw", "A path of the API, as it is"),
                switch("server-print", "=false: names and ages alone, and not the server's tables"),
            ],
        ],
    ),
    verb(
        "describe",
        "TYPE [NAME…] | TYPE/NAME | -f FILE",
        "Show objects with all that belongs to them",
        &[FILES, SELECT, EVERYWHERE, CHUNKS, &[switch("show-events", "With events, unless =false")]],
    ),
    verb(
        "apply",
        "-f FILE",
        "Make objects as files have them",
        &[
            OUTPUT,
            FILES,
            WRITE,
            VALIDATE,
            SELECT,
            ALL,
            TIMEOUT,
            SUBRESOURCE,
            MERGE,
            &[
                switch("prune", "Delete what was applied once and is in no file now; with -l, --all or --applyset"),
                value(
                    "applyset",
                    "[TYPE/]NAME of what notes the objects that were applied with it; a secret unless given",
                ),
                switch("force", "Delete what cannot be changed, and make it anew"),
                value("grace-period", "Seconds that pods get to end then"),
                perhaps("cascade", "background", "background, foreground or orphan: what becomes of what they own"),
                switch("wait", "Always done: what is deleted is waited for"),
                switch("overwrite", "Always done: files count more than what others have set"),
                switch("openapi-patch", "Always done: the server knows how to merge"),
            ],
        ],
    ),
    verb(
        "apply view-last-applied",
        "TYPE NAME | TYPE/NAME",
        "Show the file that was applied last",
        &[OUTPUT, FILES, SELECT, ALL],
    ),
    verb(
        "apply edit-last-applied",
        "TYPE NAME | TYPE/NAME | -f FILE",
        "Change the file that was applied last, in an editor",
        &[OUTPUT, FILES, SELECT, VALIDATE, EDITED],
    ),
    verb(
        "apply set-last-applied",
        "-f FILE",
        "Note that a file was applied last, and change nothing else",
        &[OUTPUT, FILES, WRITE, &[switch("create-annotation", "Also where nothing is noted yet")]],
    ),
    verb(
        "create",
        "-f FILE | TYPE NAME …",
        "Make objects of files or of flags",
        &[
            OUTPUT,
            FILES,
            WRITE,
            VALIDATE,
            NOTED,
            RAW,
            SELECT,
            &[
                switch("edit", "Open them in an editor first"),
                switch("windows-line-endings", "End lines there as Windows does"),
            ],
        ],
    ),
    verb(
        "replace",
        "-f FILE",
        "Replace objects by those of files",
        &[
            OUTPUT,
            FILES,
            WRITE,
            VALIDATE,
            TIMEOUT,
            SUBRESOURCE,
            RAW,
            NOTED,
            &[
                switch("force", "Delete first, and make anew"),
                value("grace-period", "Seconds that pods get to end"),
                switch("wait", "Wait until the former ones are gone"),
                value("cascade", "background, foreground or orphan"),
            ],
        ],
    ),
    verb(
        "edit",
        "TYPE NAME | TYPE/NAME | -f FILE",
        "Change objects in an editor (KUBE_EDITOR, EDITOR, or vi)",
        &[OUTPUT, FILES, SUBRESOURCE, SELECT, VALIDATE, NOTED, EDITED, &[switch("output-patch", "Show what is sent")]],
    ),
    verb(
        "patch",
        "TYPE NAME -p PATCH",
        "Change fields of objects",
        &[
            OUTPUT,
            FILES,
            WRITE,
            SUBRESOURCE,
            LOCAL,
            &[
                value("patch", "The patch, JSON or YAML").or('p'),
                value("patch-file", "File with the patch"),
                value("type", "strategic, merge or json"),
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
            EVERYWHERE,
            TIMEOUT,
            RAW,
            &[
                perhaps("dry-run", "unchanged", "none, client or server: say what would be done"),
                value("grace-period", "Seconds that pods get to end"),
                switch("force", "Don't wait for the node: the pod may go on running there"),
                switch("now", "Give pods one second"),
                switch("wait", "Wait until they are gone, unless =false"),
                perhaps("cascade", "background", "background, foreground or orphan: what becomes of what they own"),
                switch("ignore-not-found", "What is not there is no error"),
                switch("interactive", "Ask first").or('i'),
            ],
        ],
    ),
    verb(
        "top node",
        "[NAME]",
        "Show what nodes use",
        &[SELECT, HEADLESS, METRICS, &[switch("show-capacity", "In parts of all there is")]],
    ),
    verb(
        "top pod",
        "[NAME]",
        "Show what pods use",
        &[
            SELECT,
            FIELDS,
            EVERYWHERE,
            HEADLESS,
            METRICS,
            &[switch("containers", "Each container by itself"), switch("sum", "With what all use together")],
        ],
    ),
    verb(
        "explain",
        "TYPE[.FIELD…]",
        "Say what fields are for",
        &[&[
            switch("recursive", "All fields below").or('R'),
            value("max-depth", "So many levels of them; 0 for all"),
            value("api-version", "Of this version"),
            value("output", "plaintext or plaintext-openapiv2").or('o'),
        ]],
    ),
    verb(
        "wait",
        "TYPE/NAME --for CONDITION",
        "Wait for conditions",
        &[
            OUTPUT,
            FILES,
            SELECT,
            FIELDS,
            ALL,
            EVERYWHERE,
            &[
                value("for", "create, delete, condition=NAME[=VALUE], jsonpath={PATH}[=VALUE]; may be repeated"),
                value("timeout", "How long to wait for all of them, 30s unless given; 0 to look once"),
                switch("local", "Look at the objects of -f as they are there, without a server"),
            ],
        ],
    ),
    verb(
        "events",
        "",
        "Show what has happened",
        &[
            OUTPUT,
            EVERYWHERE,
            HEADLESS,
            CHUNKS,
            &[
                value("for", "Only to this object: TYPE/NAME"),
                value("types", "Normal, Warning"),
                switch("watch", "Go on with what happens").or('w'),
            ],
        ],
    ),
    verb(
        "label",
        "TYPE NAME LABEL=VALUE… | LABEL-",
        "Set and remove labels",
        &[OUTPUT, FILES, SELECT, FIELDS, ALL, EVERYWHERE, WRITE, OVERWRITE, NOTES, LOCAL],
    ),
    verb(
        "annotate",
        "TYPE NAME NAME=VALUE… | NAME-",
        "Set and remove annotations",
        &[OUTPUT, FILES, SELECT, FIELDS, ALL, EVERYWHERE, WRITE, OVERWRITE, NOTES, LOCAL],
    ),
];
