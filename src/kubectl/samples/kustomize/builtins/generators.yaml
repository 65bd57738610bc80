apiVersion: builtin
kind: ConfigMapGenerator
metadata: {name: c}
literals: [A=b]
---
apiVersion: builtin
kind: SecretGenerator
metadata: {name: s, namespace: own}
literals: [A=b]
