# The Gateway API CRDs that rk implements, with upstream's names, defaults and versions. Unlisted fields are preserved.
# Upstream's own CRDs may be applied over these.
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: gatewayclasses.gateway.networking.k8s.io
  annotations: {api-approved.kubernetes.io: "unapproved, a shorter form of the standard definition"}
spec:
  group: gateway.networking.k8s.io
  scope: Cluster
  names: {kind: GatewayClass, listKind: GatewayClassList, plural: gatewayclasses, singular: gatewayclass, shortNames: [gc], categories: [gateway-api]}
  versions:
  - name: v1
    served: true
    storage: true
    subresources: {status: {}}
    additionalPrinterColumns: &columns
    - {name: Controller, type: string, jsonPath: .spec.controllerName}
    - {name: Accepted, type: string, jsonPath: ".status.conditions[?(@.type==\"Accepted\")].status"}
    - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
    schema: &schema
      openAPIV3Schema:
        type: object
        required: [spec]
        properties:
          apiVersion: {type: string}
          kind: {type: string}
          metadata: {type: object}
          spec:
            type: object
            x-kubernetes-preserve-unknown-fields: true
            required: [controllerName]
            properties:
              controllerName: {type: string, minLength: 1, maxLength: 253}
          status: {type: object, x-kubernetes-preserve-unknown-fields: true}
  - name: v1beta1
    served: true
    storage: false
    subresources: {status: {}}
    additionalPrinterColumns: *columns
    schema: *schema
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: gateways.gateway.networking.k8s.io
  annotations: {api-approved.kubernetes.io: "unapproved, a shorter form of the standard definition"}
spec:
  group: gateway.networking.k8s.io
  scope: Namespaced
  names: {kind: Gateway, listKind: GatewayList, plural: gateways, singular: gateway, shortNames: [gtw], categories: [gateway-api]}
  versions:
  - name: v1
    served: true
    storage: true
    subresources: {status: {}}
    additionalPrinterColumns: &columns
    - {name: Class, type: string, jsonPath: .spec.gatewayClassName}
    - {name: Address, type: string, jsonPath: ".status.addresses[*].value"}
    - {name: Programmed, type: string, jsonPath: ".status.conditions[?(@.type==\"Programmed\")].status"}
    - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
    schema: &schema
      openAPIV3Schema:
        type: object
        required: [spec]
        properties:
          apiVersion: {type: string}
          kind: {type: string}
          metadata: {type: object}
          spec:
            type: object
            x-kubernetes-preserve-unknown-fields: true
            required: [gatewayClassName, listeners]
            properties:
              gatewayClassName: {type: string, minLength: 1, maxLength: 253}
              listeners:
                type: array
                minItems: 1
                maxItems: 64
                x-kubernetes-list-type: map
                x-kubernetes-list-map-keys: [name]
                items:
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                  required: [name, port, protocol]
                  properties:
                    name: {type: string, minLength: 1, maxLength: 253}
                    hostname: {type: string, minLength: 1, maxLength: 253}
                    port: {type: integer, format: int32, minimum: 1, maximum: 65535}
                    protocol: {type: string, minLength: 1, maxLength: 255}
                    tls:
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                      properties:
                        mode: {type: string, enum: [Terminate, Passthrough], default: Terminate}
                        certificateRefs:
                          type: array
                          maxItems: 64
                          items:
                            type: object
                            required: [name]
                            properties:
                              group: {type: string, default: ""}
                              kind: {type: string, default: Secret}
                              name: {type: string, minLength: 1, maxLength: 253}
                              namespace: {type: string, minLength: 1, maxLength: 63}
                    allowedRoutes:
                      type: object
                      default: {namespaces: {from: Same}}
                      properties:
                        namespaces:
                          type: object
                          default: {from: Same}
                          properties:
                            from: {type: string, enum: [All, Selector, Same, None], default: Same}
                            selector: {type: object, x-kubernetes-preserve-unknown-fields: true}
                        kinds:
                          type: array
                          maxItems: 8
                          items:
                            type: object
                            required: [kind]
                            properties:
                              group: {type: string, default: gateway.networking.k8s.io}
                              kind: {type: string, minLength: 1, maxLength: 63}
          status: {type: object, x-kubernetes-preserve-unknown-fields: true}
  - name: v1beta1
    served: true
    storage: false
    subresources: {status: {}}
    additionalPrinterColumns: *columns
    schema: *schema
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: httproutes.gateway.networking.k8s.io
  annotations: {api-approved.kubernetes.io: "unapproved, a shorter form of the standard definition"}
spec:
  group: gateway.networking.k8s.io
  scope: Namespaced
  names: {kind: HTTPRoute, listKind: HTTPRouteList, plural: httproutes, singular: httproute, categories: [gateway-api]}
  versions:
  - name: v1
    served: true
    storage: true
    subresources: {status: {}}
    additionalPrinterColumns: &columns
    - {name: Hostnames, type: string, jsonPath: .spec.hostnames}
    - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
    schema: &schema
      openAPIV3Schema:
        type: object
        required: [spec]
        properties:
          apiVersion: {type: string}
          kind: {type: string}
          metadata: {type: object}
          spec:
            type: object
            x-kubernetes-preserve-unknown-fields: true
            properties:
              parentRefs:
                type: array
                maxItems: 32
                items:
                  type: object
                  required: [name]
                  properties:
                    group: {type: string, default: gateway.networking.k8s.io}
                    kind: {type: string, default: Gateway}
                    namespace: {type: string, minLength: 1, maxLength: 63}
                    name: {type: string, minLength: 1, maxLength: 253}
                    sectionName: {type: string, minLength: 1, maxLength: 253}
                    port: {type: integer, format: int32, minimum: 1, maximum: 65535}
              hostnames:
                type: array
                maxItems: 16
                items: {type: string, minLength: 1, maxLength: 253}
              rules:
                type: array
                maxItems: 16
                default: [{matches: [{path: {type: PathPrefix, value: /}}]}]
                items:
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                  properties:
                    matches:
                      type: array
                      maxItems: 64
                      default: [{path: {type: PathPrefix, value: /}}]
                      items:
                        type: object
                        properties:
                          path:
                            type: object
                            default: {type: PathPrefix, value: /}
                            properties:
                              type: {type: string, enum: [Exact, PathPrefix, RegularExpression], default: PathPrefix}
                              value: {type: string, maxLength: 1024, default: /}
                          headers:
                            type: array
                            maxItems: 16
                            items:
                              type: object
                              required: [name, value]
                              properties:
                                type: {type: string, enum: [Exact, RegularExpression], default: Exact}
                                name: {type: string, minLength: 1, maxLength: 256}
                                value: {type: string, minLength: 1, maxLength: 4096}
                          queryParams:
                            type: array
                            maxItems: 16
                            items:
                              type: object
                              required: [name, value]
                              properties:
                                type: {type: string, enum: [Exact, RegularExpression], default: Exact}
                                name: {type: string, minLength: 1, maxLength: 256}
                                value: {type: string, minLength: 1, maxLength: 1024}
                          method: {type: string, enum: [GET, HEAD, POST, PUT, DELETE, CONNECT, OPTIONS, TRACE, PATCH]}
                    filters:
                      type: array
                      maxItems: 16
                      items:
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                        required: [type]
                        properties:
                          type: {type: string, minLength: 1}
                    backendRefs:
                      type: array
                      maxItems: 16
                      items:
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                        required: [name]
                        properties:
                          group: {type: string, default: ""}
                          kind: {type: string, default: Service}
                          name: {type: string, minLength: 1, maxLength: 253}
                          namespace: {type: string, minLength: 1, maxLength: 63}
                          port: {type: integer, format: int32, minimum: 1, maximum: 65535}
                          weight: {type: integer, format: int32, minimum: 0, maximum: 1000000, default: 1}
          status: {type: object, x-kubernetes-preserve-unknown-fields: true}
  - name: v1beta1
    served: true
    storage: false
    subresources: {status: {}}
    additionalPrinterColumns: *columns
    schema: *schema
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: grpcroutes.gateway.networking.k8s.io
  annotations: {api-approved.kubernetes.io: "unapproved, a shorter form of the standard definition"}
spec:
  group: gateway.networking.k8s.io
  scope: Namespaced
  names: {kind: GRPCRoute, listKind: GRPCRouteList, plural: grpcroutes, singular: grpcroute, categories: [gateway-api]}
  versions:
  - name: v1
    served: true
    storage: true
    subresources: {status: {}}
    additionalPrinterColumns:
    - {name: Hostnames, type: string, jsonPath: .spec.hostnames}
    - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
    schema:
      openAPIV3Schema:
        type: object
        properties:
          apiVersion: {type: string}
          kind: {type: string}
          metadata: {type: object}
          spec:
            type: object
            x-kubernetes-preserve-unknown-fields: true
            properties:
              parentRefs:
                type: array
                maxItems: 32
                items:
                  type: object
                  required: [name]
                  properties:
                    group: {type: string, default: gateway.networking.k8s.io}
                    kind: {type: string, default: Gateway}
                    namespace: {type: string, minLength: 1, maxLength: 63}
                    name: {type: string, minLength: 1, maxLength: 253}
                    sectionName: {type: string, minLength: 1, maxLength: 253}
                    port: {type: integer, format: int32, minimum: 1, maximum: 65535}
              hostnames:
                type: array
                maxItems: 16
                items: {type: string, minLength: 1, maxLength: 253}
              rules:
                type: array
                maxItems: 16
                items:
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                  properties:
                    matches:
                      type: array
                      maxItems: 64
                      items:
                        type: object
                        properties:
                          method:
                            type: object
                            properties:
                              type: {type: string, enum: [Exact, RegularExpression], default: Exact}
                              service: {type: string, maxLength: 1024}
                              method: {type: string, maxLength: 1024}
                          headers:
                            type: array
                            maxItems: 16
                            items:
                              type: object
                              required: [name, value]
                              properties:
                                type: {type: string, enum: [Exact, RegularExpression], default: Exact}
                                name: {type: string, minLength: 1, maxLength: 256}
                                value: {type: string, minLength: 1, maxLength: 4096}
                    filters:
                      type: array
                      maxItems: 16
                      items:
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                        required: [type]
                        properties:
                          type: {type: string, minLength: 1}
                    backendRefs:
                      type: array
                      maxItems: 16
                      items:
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                        required: [name]
                        properties:
                          group: {type: string, default: ""}
                          kind: {type: string, default: Service}
                          name: {type: string, minLength: 1, maxLength: 253}
                          namespace: {type: string, minLength: 1, maxLength: 63}
                          port: {type: integer, format: int32, minimum: 1, maximum: 65535}
                          weight: {type: integer, format: int32, minimum: 0, maximum: 1000000, default: 1}
          status: {type: object, x-kubernetes-preserve-unknown-fields: true}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: tlsroutes.gateway.networking.k8s.io
  annotations: {api-approved.kubernetes.io: "unapproved, a shorter form of the standard definition"}
spec:
  group: gateway.networking.k8s.io
  scope: Namespaced
  names: {kind: TLSRoute, listKind: TLSRouteList, plural: tlsroutes, singular: tlsroute, categories: [gateway-api]}
  versions:
  - name: v1
    served: true
    storage: true
    subresources: {status: {}}
    additionalPrinterColumns:
    - {name: Hostnames, type: string, jsonPath: .spec.hostnames}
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
            x-kubernetes-preserve-unknown-fields: true
            required: [hostnames, rules]
            properties:
              parentRefs:
                type: array
                maxItems: 32
                items:
                  type: object
                  required: [name]
                  properties:
                    group: {type: string, default: gateway.networking.k8s.io}
                    kind: {type: string, default: Gateway}
                    namespace: {type: string, minLength: 1, maxLength: 63}
                    name: {type: string, minLength: 1, maxLength: 253}
                    sectionName: {type: string, minLength: 1, maxLength: 253}
                    port: {type: integer, format: int32, minimum: 1, maximum: 65535}
              hostnames:
                type: array
                minItems: 1
                maxItems: 1024
                items: {type: string, minLength: 1, maxLength: 253}
              rules:
                type: array
                minItems: 1
                maxItems: 1
                items:
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                  required: [backendRefs]
                  properties:
                    backendRefs:
                      type: array
                      minItems: 1
                      maxItems: 16
                      items:
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                        required: [name]
                        properties:
                          group: {type: string, default: ""}
                          kind: {type: string, default: Service}
                          name: {type: string, minLength: 1, maxLength: 253}
                          namespace: {type: string, minLength: 1, maxLength: 63}
                          port: {type: integer, format: int32, minimum: 1, maximum: 65535}
                          weight: {type: integer, format: int32, minimum: 0, maximum: 1000000, default: 1}
          status: {type: object, x-kubernetes-preserve-unknown-fields: true}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: tcproutes.gateway.networking.k8s.io
  annotations: {api-approved.kubernetes.io: "unapproved, a shorter form of the standard definition"}
spec:
  group: gateway.networking.k8s.io
  scope: Namespaced
  names: {kind: TCPRoute, listKind: TCPRouteList, plural: tcproutes, singular: tcproute, categories: [gateway-api]}
  versions:
  - name: v1
    served: true
    storage: true
    subresources: {status: {}}
    additionalPrinterColumns:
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
            x-kubernetes-preserve-unknown-fields: true
            required: [rules]
            properties:
              parentRefs:
                type: array
                maxItems: 32
                items:
                  type: object
                  required: [name]
                  properties:
                    group: {type: string, default: gateway.networking.k8s.io}
                    kind: {type: string, default: Gateway}
                    namespace: {type: string, minLength: 1, maxLength: 63}
                    name: {type: string, minLength: 1, maxLength: 253}
                    sectionName: {type: string, minLength: 1, maxLength: 253}
                    port: {type: integer, format: int32, minimum: 1, maximum: 65535}
              rules:
                type: array
                minItems: 1
                maxItems: 1
                items:
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                  required: [backendRefs]
                  properties:
                    backendRefs:
                      type: array
                      minItems: 1
                      maxItems: 16
                      items:
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                        required: [name]
                        properties:
                          group: {type: string, default: ""}
                          kind: {type: string, default: Service}
                          name: {type: string, minLength: 1, maxLength: 253}
                          namespace: {type: string, minLength: 1, maxLength: 63}
                          port: {type: integer, format: int32, minimum: 1, maximum: 65535}
                          weight: {type: integer, format: int32, minimum: 0, maximum: 1000000, default: 1}
          status: {type: object, x-kubernetes-preserve-unknown-fields: true}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: udproutes.gateway.networking.k8s.io
  annotations: {api-approved.kubernetes.io: "unapproved, a shorter form of the standard definition"}
spec:
  group: gateway.networking.k8s.io
  scope: Namespaced
  names: {kind: UDPRoute, listKind: UDPRouteList, plural: udproutes, singular: udproute, categories: [gateway-api]}
  versions:
  - name: v1
    served: true
    storage: true
    subresources: {status: {}}
    additionalPrinterColumns:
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
            x-kubernetes-preserve-unknown-fields: true
            required: [rules]
            properties:
              parentRefs:
                type: array
                maxItems: 32
                items:
                  type: object
                  required: [name]
                  properties:
                    group: {type: string, default: gateway.networking.k8s.io}
                    kind: {type: string, default: Gateway}
                    namespace: {type: string, minLength: 1, maxLength: 63}
                    name: {type: string, minLength: 1, maxLength: 253}
                    sectionName: {type: string, minLength: 1, maxLength: 253}
                    port: {type: integer, format: int32, minimum: 1, maximum: 65535}
              rules:
                type: array
                minItems: 1
                maxItems: 1
                items:
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                  required: [backendRefs]
                  properties:
                    backendRefs:
                      type: array
                      minItems: 1
                      maxItems: 16
                      items:
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                        required: [name]
                        properties:
                          group: {type: string, default: ""}
                          kind: {type: string, default: Service}
                          name: {type: string, minLength: 1, maxLength: 253}
                          namespace: {type: string, minLength: 1, maxLength: 63}
                          port: {type: integer, format: int32, minimum: 1, maximum: 65535}
                          weight: {type: integer, format: int32, minimum: 0, maximum: 1000000, default: 1}
          status: {type: object, x-kubernetes-preserve-unknown-fields: true}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: listenersets.gateway.networking.k8s.io
  annotations: {api-approved.kubernetes.io: "unapproved, a shorter form of the standard definition"}
spec:
  group: gateway.networking.k8s.io
  scope: Namespaced
  names: {kind: ListenerSet, listKind: ListenerSetList, plural: listenersets, singular: listenerset, shortNames: [lset], categories: [gateway-api]}
  versions:
  - name: v1
    served: true
    storage: true
    subresources: {status: {}}
    additionalPrinterColumns:
    - {name: Accepted, type: string, jsonPath: '.status.conditions[?(@.type=="Accepted")].status'}
    - {name: Programmed, type: string, jsonPath: '.status.conditions[?(@.type=="Programmed")].status'}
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
            x-kubernetes-preserve-unknown-fields: true
            required: [parentRef, listeners]
            properties:
              parentRef:
                type: object
                required: [name]
                properties:
                  group: {type: string, default: gateway.networking.k8s.io}
                  kind: {type: string, default: Gateway}
                  namespace: {type: string, minLength: 1, maxLength: 63}
                  name: {type: string, minLength: 1, maxLength: 253}
              listeners:
                type: array
                minItems: 1
                maxItems: 64
                x-kubernetes-list-type: map
                x-kubernetes-list-map-keys: [name]
                items:
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                  required: [name, port, protocol]
                  properties:
                    name: {type: string, minLength: 1, maxLength: 253}
                    hostname: {type: string, minLength: 1, maxLength: 253}
                    port: {type: integer, format: int32, minimum: 1, maximum: 65535}
                    protocol: {type: string, minLength: 1, maxLength: 255}
                    tls:
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                      properties:
                        mode: {type: string, enum: [Terminate, Passthrough], default: Terminate}
                        certificateRefs:
                          type: array
                          maxItems: 64
                          items:
                            type: object
                            required: [name]
                            properties:
                              group: {type: string, default: ""}
                              kind: {type: string, default: Secret}
                              name: {type: string, minLength: 1, maxLength: 253}
                              namespace: {type: string, minLength: 1, maxLength: 63}
                    allowedRoutes:
                      type: object
                      default: {namespaces: {from: Same}}
                      properties:
                        namespaces:
                          type: object
                          default: {from: Same}
                          properties:
                            from: {type: string, enum: [All, Selector, Same, None], default: Same}
                            selector: {type: object, x-kubernetes-preserve-unknown-fields: true}
                        kinds:
                          type: array
                          maxItems: 8
                          items:
                            type: object
                            required: [kind]
                            properties:
                              group: {type: string, default: gateway.networking.k8s.io}
                              kind: {type: string, minLength: 1, maxLength: 63}
          status: {type: object, x-kubernetes-preserve-unknown-fields: true}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: backendtlspolicies.gateway.networking.k8s.io
  annotations: {api-approved.kubernetes.io: "unapproved, a shorter form of the standard definition"}
  labels: {gateway.networking.k8s.io/policy: Direct}
spec:
  group: gateway.networking.k8s.io
  scope: Namespaced
  names: {kind: BackendTLSPolicy, listKind: BackendTLSPolicyList, plural: backendtlspolicies, singular: backendtlspolicy, shortNames: [btlspolicy], categories: [gateway-api]}
  versions:
  - name: v1
    served: true
    storage: true
    subresources: {status: {}}
    additionalPrinterColumns: &columns
    - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
    schema: &schema
      openAPIV3Schema:
        type: object
        required: [spec]
        properties:
          apiVersion: {type: string}
          kind: {type: string}
          metadata: {type: object}
          spec:
            type: object
            required: [targetRefs, validation]
            properties:
              targetRefs:
                type: array
                minItems: 1
                maxItems: 16
                items:
                  type: object
                  required: [group, kind, name]
                  properties:
                    group: {type: string, maxLength: 253}
                    kind: {type: string, minLength: 1, maxLength: 63}
                    name: {type: string, minLength: 1, maxLength: 253}
                    sectionName: {type: string, minLength: 1, maxLength: 253}
              validation:
                type: object
                required: [hostname]
                properties:
                  caCertificateRefs:
                    type: array
                    maxItems: 8
                    items:
                      type: object
                      required: [group, kind, name]
                      properties:
                        group: {type: string, maxLength: 253}
                        kind: {type: string, minLength: 1, maxLength: 63}
                        name: {type: string, minLength: 1, maxLength: 253}
                  wellKnownCACertificates: {type: string, minLength: 1, maxLength: 253}
                  hostname: {type: string, minLength: 1, maxLength: 253}
                  subjectAltNames:
                    type: array
                    maxItems: 5
                    items:
                      type: object
                      required: [type]
                      properties:
                        type: {type: string, enum: [Hostname, URI]}
                        hostname: {type: string, minLength: 1, maxLength: 253}
                        uri: {type: string, minLength: 1, maxLength: 253}
              options: {type: object, maxProperties: 16, additionalProperties: {type: string, maxLength: 4096}}
          status: {type: object, x-kubernetes-preserve-unknown-fields: true}
  - name: v1alpha3
    served: true
    storage: false
    subresources: {status: {}}
    additionalPrinterColumns: *columns
    schema: *schema
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: referencegrants.gateway.networking.k8s.io
  annotations: {api-approved.kubernetes.io: "unapproved, a shorter form of the standard definition"}
spec:
  group: gateway.networking.k8s.io
  scope: Namespaced
  names: {kind: ReferenceGrant, listKind: ReferenceGrantList, plural: referencegrants, singular: referencegrant, shortNames: [refgrant], categories: [gateway-api]}
  versions:
  - name: v1beta1
    served: true
    storage: true
    additionalPrinterColumns: &columns
    - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
    schema: &schema
      openAPIV3Schema:
        type: object
        properties:
          apiVersion: {type: string}
          kind: {type: string}
          metadata: {type: object}
          spec:
            type: object
            required: [from, to]
            properties:
              from:
                type: array
                minItems: 1
                maxItems: 16
                items:
                  type: object
                  required: [group, kind, namespace]
                  properties:
                    group: {type: string, maxLength: 253}
                    kind: {type: string, minLength: 1, maxLength: 63}
                    namespace: {type: string, minLength: 1, maxLength: 63}
              to:
                type: array
                minItems: 1
                maxItems: 16
                items:
                  type: object
                  required: [group, kind]
                  properties:
                    group: {type: string, maxLength: 253}
                    kind: {type: string, minLength: 1, maxLength: 63}
                    name: {type: string, minLength: 1, maxLength: 253}
  - name: v1
    served: true
    storage: false
    additionalPrinterColumns: *columns
    schema: *schema
