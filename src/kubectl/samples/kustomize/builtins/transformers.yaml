apiVersion: builtin
kind: NamespaceTransformer
metadata: {name: ns, namespace: home}
unsetOnly: true
setRoleBindingSubjects: allServiceAccounts
---
apiVersion: builtin
kind: PatchStrategicMergeTransformer
metadata: {name: m}
patches: |
  apiVersion: apps/v1
  kind: Deployment
  metadata: {name: web, namespace: own}
  spec: {paused: true}
---
apiVersion: builtin
kind: PrefixSuffixTransformer
metadata: {name: p}
prefix: p-
suffix: -s
fieldSpecs: [{path: metadata/name}]
---
apiVersion: builtin
kind: AnnotationsTransformer
metadata: {name: a}
annotations: {a: b}
fieldSpecs: [{kind: Deployment, path: metadata/annotations, create: true}]
---
apiVersion: builtin
kind: ImageTagTransformer
metadata: {name: i}
imageTag: {name: nginx, newTag: v2}
---
apiVersion: builtin
kind: ReplicaCountTransformer
metadata: {name: r}
replica: {name: web, count: 3}
fieldSpecs: [{kind: Deployment, path: spec/replicas, create: true}]
---
apiVersion: builtin
kind: PatchTransformer
metadata: {name: t}
target: {kind: Deployment}
patch: '[{"op": "add", "path": "/spec/minReadySeconds", "value": 1}]'
---
apiVersion: builtin
kind: PatchJson6902Transformer
metadata: {name: j}
target: {group: apps, version: v1, kind: Deployment, name: web}
jsonOp: '[{"op": "add", "path": "/spec/revisionHistoryLimit", "value": 2}]'
---
apiVersion: builtin
kind: ReplacementTransformer
metadata: {name: x}
replacements:
- source: {kind: RoleBinding}
  targets: [{select: {kind: Deployment}, fieldPaths: [metadata.annotations.a]}]
