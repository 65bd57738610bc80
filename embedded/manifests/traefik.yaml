# The Traefik CRDs that rk implements, with Traefik's names. Unlisted fields are preserved. Traefik's own CRDs may be
# applied over these.
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: ingressroutes.traefik.io
spec:
  group: traefik.io
  scope: Namespaced
  names: {kind: IngressRoute, listKind: IngressRouteList, plural: ingressroutes, singular: ingressroute}
  versions:
  - name: v1alpha1
    served: true
    storage: true
    schema:
      openAPIV3Schema:
        description: Routes HTTP requests to Services by host and path.
        type: object
        required: [metadata, spec]
        properties:
          apiVersion: {type: string}
          kind: {type: string}
          metadata: {type: object}
          spec:
            type: object
            x-kubernetes-preserve-unknown-fields: true
            required: [routes]
            properties:
              ingressClassName: {type: string}
              entryPoints: {type: array, items: {type: string}, description: "web, websecure or both. Defaults to both."}
              routes:
                type: array
                items:
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                  required: [match]
                  properties:
                    match: {type: string, description: "Such as Host(`shop.example`) && PathPrefix(`/api`)."}
                    kind: {type: string, enum: [Rule]}
                    services:
                      type: array
                      items:
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                        required: [name]
                        properties:
                          name: {type: string}
                          kind: {type: string, enum: [Service, TraefikService]}
                          namespace: {type: string}
                          port:
                            anyOf: [{type: integer}, {type: string}]
                            x-kubernetes-int-or-string: true
                          scheme: {type: string}
                          weight: {type: integer, minimum: 0, maximum: 2147483647}
                          passHostHeader: {type: boolean}
                          serversTransport: {type: string}
                    middlewares:
                      type: array
                      items:
                        type: object
                        required: [name]
                        properties:
                          name: {type: string}
                          namespace: {type: string}
              tls:
                type: object
                x-kubernetes-preserve-unknown-fields: true
                properties:
                  secretName: {type: string, description: "Secret of this namespace with the certificate."}
                  certResolver: {type: string}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: middlewares.traefik.io
spec:
  group: traefik.io
  scope: Namespaced
  names: {kind: Middleware, listKind: MiddlewareList, plural: middlewares, singular: middleware}
  versions:
  - name: v1alpha1
    served: true
    storage: true
    schema:
      openAPIV3Schema:
        description: Modifies or rejects HTTP requests before they reach a Service.
        type: object
        required: [metadata, spec]
        properties:
          apiVersion: {type: string}
          kind: {type: string}
          metadata: {type: object}
          spec: {type: object, x-kubernetes-preserve-unknown-fields: true}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: middlewaretcps.traefik.io
spec:
  group: traefik.io
  scope: Namespaced
  names: {kind: MiddlewareTCP, listKind: MiddlewareTCPList, plural: middlewaretcps, singular: middlewaretcp}
  versions:
  - name: v1alpha1
    served: true
    storage: true
    schema:
      openAPIV3Schema:
        description: Restricts TCP connections by client address.
        type: object
        required: [metadata, spec]
        properties:
          apiVersion: {type: string}
          kind: {type: string}
          metadata: {type: object}
          spec: {type: object, x-kubernetes-preserve-unknown-fields: true}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: ingressroutetcps.traefik.io
spec:
  group: traefik.io
  scope: Namespaced
  names: {kind: IngressRouteTCP, listKind: IngressRouteTCPList, plural: ingressroutetcps, singular: ingressroutetcp}
  versions:
  - name: v1alpha1
    served: true
    storage: true
    schema:
      openAPIV3Schema:
        description: Routes TCP connections to Services.
        type: object
        required: [metadata, spec]
        properties:
          apiVersion: {type: string}
          kind: {type: string}
          metadata: {type: object}
          spec:
            type: object
            x-kubernetes-preserve-unknown-fields: true
            required: [routes]
            properties:
              ingressClassName: {type: string}
              entryPoints: {type: array, items: {type: string}, description: "websecure, which is port 443, or entry points that the IngressClass defines."}
              routes:
                type: array
                items:
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                  required: [match]
                  properties:
                    match: {type: string, description: "Such as HostSNI(`db.example`)."}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: ingressrouteudps.traefik.io
spec:
  group: traefik.io
  scope: Namespaced
  names: {kind: IngressRouteUDP, listKind: IngressRouteUDPList, plural: ingressrouteudps, singular: ingressrouteudp}
  versions:
  - name: v1alpha1
    served: true
    storage: true
    schema:
      openAPIV3Schema:
        description: Routes UDP datagrams to Services.
        type: object
        required: [metadata, spec]
        properties:
          apiVersion: {type: string}
          kind: {type: string}
          metadata: {type: object}
          spec:
            type: object
            x-kubernetes-preserve-unknown-fields: true
            required: [routes]
            properties:
              ingressClassName: {type: string}
              entryPoints: {type: array, items: {type: string}, description: "Entry points that the IngressClass defines."}
              routes: {type: array, items: {type: object, x-kubernetes-preserve-unknown-fields: true}}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: tlsoptions.traefik.io
spec:
  group: traefik.io
  scope: Namespaced
  names: {kind: TLSOption, listKind: TLSOptionList, plural: tlsoptions, singular: tlsoption}
  versions:
  - name: v1alpha1
    served: true
    storage: true
    schema:
      openAPIV3Schema:
        description: TLS versions and client certificate authentication.
        type: object
        required: [metadata, spec]
        properties:
          apiVersion: {type: string}
          kind: {type: string}
          metadata: {type: object}
          spec: {type: object, x-kubernetes-preserve-unknown-fields: true}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: tlsstores.traefik.io
spec:
  group: traefik.io
  scope: Namespaced
  names: {kind: TLSStore, listKind: TLSStoreList, plural: tlsstores, singular: tlsstore}
  versions:
  - name: v1alpha1
    served: true
    storage: true
    schema:
      openAPIV3Schema:
        description: The default certificate, for hosts that have none of their own.
        type: object
        required: [metadata, spec]
        properties:
          apiVersion: {type: string}
          kind: {type: string}
          metadata: {type: object}
          spec: {type: object, x-kubernetes-preserve-unknown-fields: true}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: serverstransports.traefik.io
spec:
  group: traefik.io
  scope: Namespaced
  names: {kind: ServersTransport, listKind: ServersTransportList, plural: serverstransports, singular: serverstransport}
  versions:
  - name: v1alpha1
    served: true
    storage: true
    schema:
      openAPIV3Schema:
        description: TLS settings and timeouts for connections to backends.
        type: object
        required: [metadata, spec]
        properties:
          apiVersion: {type: string}
          kind: {type: string}
          metadata: {type: object}
          spec: {type: object, x-kubernetes-preserve-unknown-fields: true}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: serverstransporttcps.traefik.io
spec:
  group: traefik.io
  scope: Namespaced
  names: {kind: ServersTransportTCP, listKind: ServersTransportTCPList, plural: serverstransporttcps, singular: serverstransporttcp}
  versions:
  - name: v1alpha1
    served: true
    storage: true
    schema:
      openAPIV3Schema:
        description: Settings for TCP connections to backends. rk stores these objects and does not apply them.
        type: object
        required: [metadata, spec]
        properties:
          apiVersion: {type: string}
          kind: {type: string}
          metadata: {type: object}
          spec: {type: object, x-kubernetes-preserve-unknown-fields: true}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: traefikservices.traefik.io
spec:
  group: traefik.io
  scope: Namespaced
  names: {kind: TraefikService, listKind: TraefikServiceList, plural: traefikservices, singular: traefikservice}
  versions:
  - name: v1alpha1
    served: true
    storage: true
    schema:
      openAPIV3Schema:
        description: A weighted, mirrored or failover combination of Services.
        type: object
        required: [metadata, spec]
        properties:
          apiVersion: {type: string}
          kind: {type: string}
          metadata: {type: object}
          spec: {type: object, x-kubernetes-preserve-unknown-fields: true}
