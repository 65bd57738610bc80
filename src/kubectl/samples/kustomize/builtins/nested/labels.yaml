apiVersion: builtin
kind: LabelTransformer
metadata: {name: l}
labels: {a: b}
fieldSpecs: [{kind: Secret, path: metadata/labels, create: true}]
