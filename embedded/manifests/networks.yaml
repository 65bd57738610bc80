# Secondary networks for pods: Multus's CRD, and RBAC that lets nodes read it. No other role has access, because the
# author of a NetworkAttachmentDefinition can reach the nodes' networks.
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: network-attachment-definitions.k8s.cni.cncf.io
spec:
  group: k8s.cni.cncf.io
  scope: Namespaced
  names:
    kind: NetworkAttachmentDefinition
    listKind: NetworkAttachmentDefinitionList
    plural: network-attachment-definitions
    singular: network-attachment-definition
    shortNames: [net-attach-def]
  versions:
  - name: v1
    served: true
    storage: true
    schema:
      openAPIV3Schema:
        description: A network that pods name in the annotation k8s.v1.cni.cncf.io/networks.
        type: object
        properties:
          apiVersion: {type: string}
          kind: {type: string}
          metadata: {type: object}
          spec:
            type: object
            properties:
              config: {type: string, description: "CNI network configuration, in JSON."}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: rk:network-definitions}
rules:
- {apiGroups: [k8s.cni.cncf.io], resources: [network-attachment-definitions], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: rk:network-definitions}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: rk:network-definitions}
subjects:
- {apiGroup: rbac.authorization.k8s.io, kind: Group, name: system:nodes}
