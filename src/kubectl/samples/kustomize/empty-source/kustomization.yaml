resources: [pod.yaml]
configMapGenerator: [{name: c, literals: [PREFIX=]}]
replacements:
- source: {kind: ConfigMap, name: c, fieldPath: data.PREFIX}
  targets: [{select: {kind: Pod}, fieldPaths: [metadata.annotations.prefix]}]
