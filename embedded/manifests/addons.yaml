# Addon records which files of a server's manifests directory were applied, as in k3s.
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: addons.k3s.cattle.io}
spec:
  group: k3s.cattle.io
  scope: Namespaced
  names: {kind: Addon, listKind: AddonList, plural: addons, singular: addon}
  versions:
  - name: v1
    served: true
    storage: true
    additionalPrinterColumns:
    - {name: Source, type: string, jsonPath: .spec.source}
    - {name: Checksum, type: string, jsonPath: .spec.checksum}
    schema:
      openAPIV3Schema:
        description: An applied file from a server's manifests directory.
        type: object
        properties:
          apiVersion: {type: string}
          kind: {type: string}
          metadata: {type: object}
          spec:
            type: object
            properties:
              source: {type: string, description: Path of the file.}
              checksum: {type: string, description: SHA-256 of the applied content.}
