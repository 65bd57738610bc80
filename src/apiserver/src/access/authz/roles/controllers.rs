//! The rules of the `system:controller:<name>` roles, each bound to the service account of that name, and the subset
//! that is granted to the user that all of rk's controllers share.

const EVENTS: &str = "create,patch,update core,events.k8s.io events";

/// The controllers that run in the server process as `system:kube-controller-manager`, like upstream without
/// `--use-service-account-credentials`. Separate accounts would not isolate controllers that share memory.
pub(super) const IN_PROCESS: &[&str] = &[
    "attachdetach-controller",
    "certificate-controller",
    "cronjob-controller",
    "daemon-set-controller",
    "deployment-controller",
    "device-taint-eviction-controller",
    "disruption-controller",
    "endpoint-controller",
    "endpointslice-controller",
    "endpointslicemirroring-controller",
    "ephemeral-volume-controller",
    "generic-garbage-collector",
    "horizontal-pod-autoscaler",
    "job-controller",
    "local-volume-provisioner",
    "namespace-controller",
    "node-controller",
    "persistent-volume-binder",
    "pod-garbage-collector",
    "podcertificaterequestcleaner",
    "podgroup-protection-controller",
    "pv-protection-controller",
    "pvc-protection-controller",
    "replicaset-controller",
    "replication-controller",
    "resource-claim-controller",
    "resourcequota-controller",
    "root-ca-cert-publisher",
    "service-account-controller",
    "service-controller",
    "snapshot-controller",
    "statefulset-controller",
    "storage-version-migrator-controller",
    "ttl-after-finished-controller",
    "volumeattributesclass-protection-controller",
];

/// Controller and rules.
pub(super) const ROLES: &[(&str, &[&str])] = &[
    (
        "attachdetach-controller",
        &[
            "list,watch core persistentvolumeclaims,persistentvolumes",
            "get,list,watch core nodes",
            "patch,update core nodes/status",
            "list,watch core pods",
            "create,delete,get,list,watch storage.k8s.io volumeattachments",
            "get,list,watch storage.k8s.io csidrivers,csinodes",
            EVENTS,
        ],
    ),
    (
        "certificate-controller",
        &[
            "delete,get,list,watch certificates.k8s.io certificatesigningrequests",
            "update certificates.k8s.io certificatesigningrequests/approval,certificatesigningrequests/status",
            "approve certificates.k8s.io signers kubernetes.io/kube-apiserver-client-kubelet,kubernetes.io/kubelet-serving",
            "sign certificates.k8s.io signers kubernetes.io/kube-apiserver-client,kubernetes.io/kube-apiserver-client-kubelet,kubernetes.io/kubelet-serving,kubernetes.io/legacy-unknown",
            "create authorization.k8s.io subjectaccessreviews",
            EVENTS,
        ],
    ),
    (
        "clusterrole-aggregation-controller",
        &["escalate,get,list,patch,update,watch rbac.authorization.k8s.io clusterroles"],
    ),
    (
        "cronjob-controller",
        &[
            "get,list,update,watch batch cronjobs",
            "create,delete,get,list,patch,update,watch batch jobs",
            "update batch cronjobs/finalizers,cronjobs/status",
            "delete,list,watch core pods",
            EVENTS,
        ],
    ),
    (
        "daemon-set-controller",
        &[
            "get,list,watch apps,extensions daemonsets",
            "update apps,extensions daemonsets/finalizers,daemonsets/status",
            "list,watch core nodes",
            "create,delete,list,patch,watch core pods",
            "create core pods/binding",
            "create,delete,get,list,patch,update,watch apps controllerrevisions",
            EVENTS,
        ],
    ),
    (
        "deployment-controller",
        &[
            "get,list,update,watch apps,extensions deployments",
            "update apps,extensions deployments/finalizers,deployments/status",
            "create,delete,get,list,patch,update,watch apps,extensions replicasets",
            "get,list,update,watch core pods",
            EVENTS,
        ],
    ),
    (
        "device-taint-eviction-controller",
        &[
            "delete,get,list,watch core pods",
            "patch,update core pods/status",
            "get,list,watch resource.k8s.io deviceclasses,devicetaintrules,resourceclaims,resourceslices",
            "patch,update resource.k8s.io devicetaintrules/status",
            EVENTS,
        ],
    ),
    (
        "disruption-controller",
        &[
            "get,list,watch apps,extensions deployments,replicasets",
            "get,list,watch core replicationcontrollers",
            "get,list,watch policy poddisruptionbudgets",
            "get,list,watch apps statefulsets",
            "update policy poddisruptionbudgets/status",
            "get,list,watch core pods",
            "patch,update core pods/status",
            "get * */scale",
            EVENTS,
        ],
    ),
    (
        "endpoint-controller",
        &[
            "get,list,watch core pods,services",
            "create,delete,get,list,update,watch core endpoints",
            "create core endpoints/restricted",
            EVENTS,
        ],
    ),
    (
        "endpointslice-controller",
        &[
            "get,list,watch core nodes,pods,services",
            "update core services/finalizers",
            "create,delete,get,list,update,watch discovery.k8s.io endpointslices",
            EVENTS,
        ],
    ),
    (
        "endpointslicemirroring-controller",
        &[
            "get,list,watch core endpoints,services",
            "update core endpoints/finalizers,services/finalizers",
            "create,delete,get,list,update,watch discovery.k8s.io endpointslices",
            EVENTS,
        ],
    ),
    (
        "ephemeral-volume-controller",
        &[
            "update core pods/finalizers",
            "get,list,watch core pods",
            "create,get,list,watch core persistentvolumeclaims",
            EVENTS,
        ],
    ),
    (
        "expand-controller",
        &[
            "get,list,patch,update,watch core persistentvolumes",
            "patch,update core persistentvolumeclaims/status",
            "get,list,watch core persistentvolumeclaims",
            EVENTS,
        ],
    ),
    ("generic-garbage-collector", &["delete,get,list,patch,update,watch * *", EVENTS]),
    (
        "horizontal-pod-autoscaler",
        &[
            "get,list,watch autoscaling horizontalpodautoscalers",
            "update autoscaling horizontalpodautoscalers/status",
            "get,update * */scale",
            "list,watch core pods",
            "get,list,watch custom.metrics.k8s.io,external.metrics.k8s.io *",
            "list,watch metrics.k8s.io pods",
            EVENTS,
        ],
    ),
    (
        "job-controller",
        &[
            "get,list,patch,update,watch batch jobs",
            "update batch jobs/finalizers,jobs/status",
            "create,delete,list,patch,watch core pods",
            EVENTS,
        ],
    ),
    (
        "legacy-service-account-token-cleaner",
        &["get core configmaps kube-apiserver-legacy-service-account-token-tracking", "delete,patch core secrets"],
    ),
    // Specific to rk.
    (
        "local-volume-provisioner",
        &[
            "create,delete,get,list,patch,watch core persistentvolumes",
            "get,list,patch,watch core persistentvolumeclaims",
            "patch core persistentvolumeclaims/status",
            "list,watch core configmaps,namespaces,nodes,pods",
            "list,watch storage.k8s.io storageclasses",
            "list,watch snapshot.storage.k8s.io volumesnapshotclasses",
            "get,list,patch,watch snapshot.storage.k8s.io volumesnapshots",
            "patch snapshot.storage.k8s.io volumesnapshots/status",
            "create,delete,get,list,patch,watch snapshot.storage.k8s.io volumesnapshotcontents",
            EVENTS,
        ],
    ),
    (
        "namespace-controller",
        &[
            "delete,get,list,watch core namespaces",
            "update core namespaces/finalize,namespaces/status",
            "delete,deletecollection,get,list,watch * *",
        ],
    ),
    (
        "node-controller",
        &[
            "delete,get,list,patch,update,watch core nodes",
            "patch,update core nodes/status",
            "patch,update core pods/status",
            "delete,get,list,watch core pods",
            EVENTS,
        ],
    ),
    (
        "persistent-volume-binder",
        &[
            "create,delete,get,list,update,watch core persistentvolumes",
            "update core persistentvolumeclaims/status,persistentvolumes/status",
            "get,list,update,watch core persistentvolumeclaims",
            "create,delete,get,list,watch core pods",
            "get,list,watch storage.k8s.io storageclasses",
            "list,watch core nodes",
            "watch core events",
            EVENTS,
        ],
    ),
    ("pod-garbage-collector", &["delete,list,watch core pods", "get,list,watch core nodes", "patch core pods/status"]),
    ("podcertificaterequestcleaner", &["delete,get,list,watch certificates.k8s.io podcertificaterequests"]),
    (
        "podgroup-protection-controller",
        &["get,list,patch,update,watch scheduling.k8s.io podgroups", "get,list,watch core pods", EVENTS],
    ),
    ("pv-protection-controller", &["get,list,update,watch core persistentvolumes", EVENTS]),
    (
        "pvc-protection-controller",
        &[
            "get,list,update,watch core persistentvolumeclaims",
            "update core persistentvolumeclaims/status",
            "get,list,watch core pods",
            EVENTS,
        ],
    ),
    (
        "replicaset-controller",
        &[
            "get,list,update,watch apps,extensions replicasets",
            "update apps,extensions replicasets/finalizers,replicasets/status",
            "create,delete,list,patch,watch core pods",
            EVENTS,
        ],
    ),
    (
        "replication-controller",
        &[
            "get,list,update,watch core replicationcontrollers",
            "update core replicationcontrollers/finalizers,replicationcontrollers/status",
            "create,delete,list,patch,watch core pods",
            EVENTS,
        ],
    ),
    (
        "resource-claim-controller",
        &[
            "get,list,watch core pods",
            "update core pods/finalizers",
            "create,delete,get,list,watch resource.k8s.io resourceclaims",
            "patch,update resource.k8s.io resourceclaims,resourceclaims/status",
            "patch,update resource.k8s.io resourceclaims/binding",
            "patch,update core pods/status",
            "get,list,watch scheduling.k8s.io podgroups",
            "update scheduling.k8s.io podgroups/finalizers",
            "patch,update scheduling.k8s.io podgroups/status",
            EVENTS,
        ],
    ),
    ("resourcequota-controller", &["list,watch * *", "update core resourcequotas/status", EVENTS]),
    ("root-ca-cert-publisher", &["create,update core configmaps", EVENTS]),
    ("route-controller", &["list,watch core nodes", "patch core nodes/status", EVENTS]),
    (
        "selinux-warning-controller",
        &[
            "get,list,watch core persistentvolumeclaims,persistentvolumes,pods",
            "get,list,watch storage.k8s.io csidrivers",
            EVENTS,
        ],
    ),
    ("service-account-controller", &["create core serviceaccounts", EVENTS]),
    (
        "service-cidrs-controller",
        &[
            "get,list,patch,update,watch networking.k8s.io servicecidrs",
            "patch,update networking.k8s.io servicecidrs/finalizers,servicecidrs/status",
            "get,list,watch networking.k8s.io ipaddresses",
            EVENTS,
        ],
    ),
    (
        "service-controller",
        &[
            "get,list,patch,watch core services",
            "patch,update core services/status",
            "list,watch core nodes",
            "list,watch discovery.k8s.io endpointslices",
            EVENTS,
        ],
    ),
    // Upstream ships this controller with the CSI drivers, outside Kubernetes.
    (
        "snapshot-controller",
        &[
            "get,list,patch,watch core persistentvolumeclaims",
            "list,watch core nodes,persistentvolumes,pods",
            "create authorization.k8s.io subjectaccessreviews",
            "list,watch snapshot.storage.k8s.io volumesnapshotclasses",
            "get,list,patch,watch snapshot.storage.k8s.io volumesnapshots",
            "patch snapshot.storage.k8s.io volumesnapshots/status",
            "create,delete,get,list,patch,watch snapshot.storage.k8s.io volumesnapshotcontents",
            EVENTS,
        ],
    ),
    (
        "statefulset-controller",
        &[
            "list,watch core pods",
            "get,list,watch apps statefulsets",
            "update apps statefulsets/finalizers,statefulsets/status",
            "create,delete,get,patch,update core pods",
            "create,delete,get,list,patch,update,watch apps controllerrevisions",
            "create,get,list,watch core persistentvolumeclaims",
            "delete,update core persistentvolumeclaims",
            "update core pods/finalizers",
            EVENTS,
        ],
    ),
    (
        "storage-version-migrator-controller",
        &[
            "list,patch * *",
            "get,list,watch storagemigration.k8s.io storageversionmigrations",
            "update storagemigration.k8s.io storageversionmigrations/status",
        ],
    ),
    ("ttl-after-finished-controller", &["delete,get,list,watch batch jobs", EVENTS]),
    ("ttl-controller", &["list,patch,update,watch core nodes", EVENTS]),
    (
        "validatingadmissionpolicy-status-controller",
        &[
            "get,list,watch admissionregistration.k8s.io validatingadmissionpolicies",
            "get,patch,update admissionregistration.k8s.io validatingadmissionpolicies/status",
            EVENTS,
        ],
    ),
    (
        "volumeattributesclass-protection-controller",
        &[
            "get,list,watch core persistentvolumeclaims,persistentvolumes",
            "get,list,update,watch storage.k8s.io volumeattributesclasses",
            EVENTS,
        ],
    ),
];
