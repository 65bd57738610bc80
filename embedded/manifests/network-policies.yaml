# The Network Policy API CRDs, for cluster-wide policies: ClusterNetworkPolicy and its two predecessors. They are
# shorter than upstream's CRDs, which may replace them. No namespaced role grants access to them.
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: clusternetworkpolicies.policy.networking.k8s.io
  annotations: {api-approved.kubernetes.io: "unapproved, a shorter form of the standard definition"}
spec:
  group: policy.networking.k8s.io
  scope: Cluster
  names: {kind: ClusterNetworkPolicy, listKind: ClusterNetworkPolicyList, plural: clusternetworkpolicies, singular: clusternetworkpolicy, shortNames: [cnp]}
  versions:
  - name: v1alpha2
    served: true
    storage: true
    subresources: {status: {}}
    additionalPrinterColumns:
    - {name: Tier, type: string, jsonPath: .spec.tier}
    - {name: Priority, type: integer, jsonPath: .spec.priority}
    - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
    schema:
      openAPIV3Schema:
        type: object
        required: [spec]
        properties:
          apiVersion: {type: string}
          kind: {type: string}
          metadata: {type: object}
          spec:
            type: object
            required: [tier, priority, subject]
            properties:
              tier: {type: string, enum: [Admin, Baseline]}
              priority: {type: integer, format: int32, minimum: 0, maximum: 1000}
              subject:
                type: object
                minProperties: 1
                maxProperties: 1
                properties:
                  namespaces: &selector
                    type: object
                    x-kubernetes-map-type: atomic
                    properties:
                      matchLabels: {type: object, additionalProperties: {type: string}}
                      matchExpressions:
                        type: array
                        items:
                          type: object
                          required: [key, operator]
                          properties:
                            key: {type: string}
                            operator: {type: string, enum: [In, NotIn, Exists, DoesNotExist]}
                            values: {type: array, items: {type: string}}
                  pods: &pods
                    type: object
                    required: [namespaceSelector, podSelector]
                    properties:
                      namespaceSelector: *selector
                      podSelector: *selector
              ingress:
                type: array
                maxItems: 25
                items:
                  type: object
                  required: [action, from]
                  properties:
                    name: {type: string, maxLength: 100}
                    action: {type: string, enum: [Accept, Deny, Pass]}
                    from:
                      type: array
                      minItems: 1
                      maxItems: 25
                      items:
                        type: object
                        minProperties: 1
                        maxProperties: 1
                        properties:
                          namespaces: *selector
                          pods: *pods
                    protocols: &protocols
                      type: array
                      minItems: 1
                      maxItems: 25
                      items:
                        type: object
                        minProperties: 1
                        maxProperties: 1
                        properties:
                          tcp: &ports
                            type: object
                            minProperties: 1
                            properties:
                              destinationPort:
                                type: object
                                minProperties: 1
                                maxProperties: 1
                                properties:
                                  number: {type: integer, format: int32, minimum: 1, maximum: 65535}
                                  range:
                                    type: object
                                    required: [start, end]
                                    properties:
                                      start: {type: integer, format: int32, minimum: 1, maximum: 65535}
                                      end: {type: integer, format: int32, minimum: 1, maximum: 65535}
                                    x-kubernetes-validations:
                                    - {rule: self.start < self.end, message: the range must begin before its end}
                          udp: *ports
                          sctp: *ports
                          destinationNamedPort: {type: string}
              egress:
                type: array
                maxItems: 25
                items:
                  type: object
                  required: [action, to]
                  properties:
                    name: {type: string, maxLength: 100}
                    action: {type: string, enum: [Accept, Deny, Pass]}
                    to:
                      type: array
                      minItems: 1
                      maxItems: 25
                      items:
                        type: object
                        minProperties: 1
                        maxProperties: 1
                        properties:
                          namespaces: *selector
                          pods: *pods
                          nodes: *selector
                          networks:
                            type: array
                            minItems: 1
                            maxItems: 25
                            x-kubernetes-list-type: set
                            items: {type: string, maxLength: 43, format: cidr}
                    protocols: *protocols
          status: {type: object, x-kubernetes-preserve-unknown-fields: true}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: adminnetworkpolicies.policy.networking.k8s.io
  annotations: {api-approved.kubernetes.io: "unapproved, a shorter form of the standard definition"}
spec:
  group: policy.networking.k8s.io
  scope: Cluster
  names: {kind: AdminNetworkPolicy, listKind: AdminNetworkPolicyList, plural: adminnetworkpolicies, singular: adminnetworkpolicy, shortNames: [anp]}
  versions:
  - name: v1alpha1
    served: true
    storage: true
    subresources: {status: {}}
    additionalPrinterColumns:
    - {name: Priority, type: integer, jsonPath: .spec.priority}
    - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
    schema:
      openAPIV3Schema:
        type: object
        required: [spec]
        properties:
          apiVersion: {type: string}
          kind: {type: string}
          metadata: {type: object}
          spec:
            type: object
            required: [priority, subject]
            properties:
              priority: {type: integer, format: int32, minimum: 0, maximum: 1000}
              subject:
                type: object
                minProperties: 1
                maxProperties: 1
                properties:
                  namespaces: &selector
                    type: object
                    x-kubernetes-map-type: atomic
                    properties:
                      matchLabels: {type: object, additionalProperties: {type: string}}
                      matchExpressions:
                        type: array
                        items:
                          type: object
                          required: [key, operator]
                          properties:
                            key: {type: string}
                            operator: {type: string, enum: [In, NotIn, Exists, DoesNotExist]}
                            values: {type: array, items: {type: string}}
                  pods: &pods
                    type: object
                    required: [namespaceSelector, podSelector]
                    properties:
                      namespaceSelector: *selector
                      podSelector: *selector
              ingress:
                type: array
                maxItems: 100
                items:
                  type: object
                  required: [action, from]
                  properties:
                    name: {type: string, maxLength: 100}
                    action: {type: string, enum: [Allow, Deny, Pass]}
                    from:
                      type: array
                      minItems: 1
                      maxItems: 100
                      items:
                        type: object
                        minProperties: 1
                        maxProperties: 1
                        properties:
                          namespaces: *selector
                          pods: *pods
                    ports: &ports
                      type: array
                      minItems: 1
                      maxItems: 100
                      items:
                        type: object
                        minProperties: 1
                        maxProperties: 1
                        properties:
                          portNumber:
                            type: object
                            required: [port, protocol]
                            properties:
                              port: {type: integer, format: int32, minimum: 1, maximum: 65535}
                              protocol: {type: string, default: TCP, enum: [TCP, UDP, SCTP]}
                          portRange:
                            type: object
                            required: [start, end]
                            properties:
                              start: {type: integer, format: int32, minimum: 1, maximum: 65535}
                              end: {type: integer, format: int32, minimum: 1, maximum: 65535}
                              protocol: {type: string, default: TCP, enum: [TCP, UDP, SCTP]}
                          namedPort: {type: string}
              egress:
                type: array
                maxItems: 100
                items:
                  type: object
                  required: [action, to]
                  properties:
                    name: {type: string, maxLength: 100}
                    action: {type: string, enum: [Allow, Deny, Pass]}
                    to:
                      type: array
                      minItems: 1
                      maxItems: 100
                      items:
                        type: object
                        minProperties: 1
                        maxProperties: 1
                        properties:
                          namespaces: *selector
                          pods: *pods
                          nodes: *selector
                          networks:
                            type: array
                            minItems: 1
                            maxItems: 25
                            x-kubernetes-list-type: set
                            items: {type: string, maxLength: 43, format: cidr}
                    ports: *ports
          status: {type: object, x-kubernetes-preserve-unknown-fields: true}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: baselineadminnetworkpolicies.policy.networking.k8s.io
  annotations: {api-approved.kubernetes.io: "unapproved, a shorter form of the standard definition"}
spec:
  group: policy.networking.k8s.io
  scope: Cluster
  names: {kind: BaselineAdminNetworkPolicy, listKind: BaselineAdminNetworkPolicyList, plural: baselineadminnetworkpolicies, singular: baselineadminnetworkpolicy, shortNames: [banp]}
  versions:
  - name: v1alpha1
    served: true
    storage: true
    subresources: {status: {}}
    additionalPrinterColumns:
    - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
    schema:
      openAPIV3Schema:
        type: object
        required: [spec]
        x-kubernetes-validations:
        - {rule: self.metadata.name == 'default', message: there is one such policy and its name is default}
        properties:
          apiVersion: {type: string}
          kind: {type: string}
          metadata: {type: object}
          spec:
            type: object
            required: [subject]
            properties:
              subject:
                type: object
                minProperties: 1
                maxProperties: 1
                properties:
                  namespaces: &selector
                    type: object
                    x-kubernetes-map-type: atomic
                    properties:
                      matchLabels: {type: object, additionalProperties: {type: string}}
                      matchExpressions:
                        type: array
                        items:
                          type: object
                          required: [key, operator]
                          properties:
                            key: {type: string}
                            operator: {type: string, enum: [In, NotIn, Exists, DoesNotExist]}
                            values: {type: array, items: {type: string}}
                  pods: &pods
                    type: object
                    required: [namespaceSelector, podSelector]
                    properties:
                      namespaceSelector: *selector
                      podSelector: *selector
              ingress:
                type: array
                maxItems: 100
                items:
                  type: object
                  required: [action, from]
                  properties:
                    name: {type: string, maxLength: 100}
                    action: {type: string, enum: [Allow, Deny]}
                    from:
                      type: array
                      minItems: 1
                      maxItems: 100
                      items:
                        type: object
                        minProperties: 1
                        maxProperties: 1
                        properties:
                          namespaces: *selector
                          pods: *pods
                    ports: &ports
                      type: array
                      minItems: 1
                      maxItems: 100
                      items:
                        type: object
                        minProperties: 1
                        maxProperties: 1
                        properties:
                          portNumber:
                            type: object
                            required: [port, protocol]
                            properties:
                              port: {type: integer, format: int32, minimum: 1, maximum: 65535}
                              protocol: {type: string, default: TCP, enum: [TCP, UDP, SCTP]}
                          portRange:
                            type: object
                            required: [start, end]
                            properties:
                              start: {type: integer, format: int32, minimum: 1, maximum: 65535}
                              end: {type: integer, format: int32, minimum: 1, maximum: 65535}
                              protocol: {type: string, default: TCP, enum: [TCP, UDP, SCTP]}
                          namedPort: {type: string}
              egress:
                type: array
                maxItems: 100
                items:
                  type: object
                  required: [action, to]
                  properties:
                    name: {type: string, maxLength: 100}
                    action: {type: string, enum: [Allow, Deny]}
                    to:
                      type: array
                      minItems: 1
                      maxItems: 100
                      items:
                        type: object
                        minProperties: 1
                        maxProperties: 1
                        properties:
                          namespaces: *selector
                          pods: *pods
                          nodes: *selector
                          networks:
                            type: array
                            minItems: 1
                            maxItems: 25
                            x-kubernetes-list-type: set
                            items: {type: string, maxLength: 43, format: cidr}
                    ports: *ports
          status: {type: object, x-kubernetes-preserve-unknown-fields: true}
