resources: [objects.yaml]
generators: [generators.yaml]
transformers:
- transformers.yaml
- nested
- |
  apiVersion: builtin
  kind: PrefixTransformer
  metadata: {name: inline}
  prefix: first-
  fieldSpecs: [{kind: Deployment, path: metadata/name}]
