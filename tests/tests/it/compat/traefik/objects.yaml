# The objects that rk and Traefik both serve. NODE stands for the node's address.
---
apiVersion: v1
kind: Namespace
metadata: {name: common}
spec: {}
---
apiVersion: v1
kind: Service
metadata: {name: app}
spec: {clusterIP: None, ports: [{name: http, port: 80}]}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: app, labels: {kubernetes.io/service-name: app}}
addressType: IPv4
ports: [{name: http, port: 9001}]
endpoints: [{addresses: [NODE], conditions: {ready: true}}]
---
apiVersion: v1
kind: Service
metadata: {name: other}
spec: {clusterIP: None, ports: [{name: http, port: 80}]}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: other, labels: {kubernetes.io/service-name: other}}
addressType: IPv4
ports: [{name: http, port: 9002}]
endpoints: [{addresses: [NODE], conditions: {ready: true}}]
---
apiVersion: v1
kind: Service
metadata: {name: auth}
spec: {clusterIP: None, ports: [{name: http, port: 9003}]}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: auth, labels: {kubernetes.io/service-name: auth}}
addressType: IPv4
ports: [{name: http, port: 9003}]
endpoints: [{addresses: [NODE], conditions: {ready: true}}]
---
apiVersion: v1
kind: Service
metadata: {name: sticky, annotations: {traefik.ingress.kubernetes.io/service.sticky.cookie: "true"}}
spec: {clusterIP: None, ports: [{name: http, port: 80}]}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: sticky, labels: {kubernetes.io/service-name: sticky}}
addressType: IPv4
ports: [{name: http, port: 9001}]
endpoints: [{addresses: [NODE], conditions: {ready: true}}]
---
apiVersion: v1
kind: Service
metadata: {name: pinned, annotations: {traefik.ingress.kubernetes.io/service.sticky.cookie.name: "id", traefik.ingress.kubernetes.io/service.sticky.cookie.secure: "true", traefik.ingress.kubernetes.io/service.sticky.cookie.samesite: "lax", traefik.ingress.kubernetes.io/service.passhostheader: "false"}}
spec: {clusterIP: None, ports: [{name: http, port: 80}]}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: pinned, labels: {kubernetes.io/service-name: pinned}}
addressType: IPv4
ports: [{name: http, port: 9001}]
endpoints: [{addresses: [NODE], conditions: {ready: true}}]
---
apiVersion: v1
kind: Service
metadata: {name: secure, annotations: {traefik.ingress.kubernetes.io/service.serverstransport: "default-unverified@kubernetescrd"}}
spec: {clusterIP: None, ports: [{name: http, port: 443}]}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: secure, labels: {kubernetes.io/service-name: secure}}
addressType: IPv4
ports: [{name: http, port: 6443}]
endpoints: [{addresses: [NODE], conditions: {ready: true}}]
---
apiVersion: v1
kind: Service
metadata: {name: named, annotations: {traefik.ingress.kubernetes.io/service.serverstransport: "default-unverified@kubernetescrd"}}
spec: {clusterIP: None, ports: [{name: https-ui, port: 80}]}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: named, labels: {kubernetes.io/service-name: named}}
addressType: IPv4
ports: [{name: https-ui, port: 6443}]
endpoints: [{addresses: [NODE], conditions: {ready: true}}]
---
apiVersion: v1
kind: Service
metadata: {name: scheme, annotations: {traefik.ingress.kubernetes.io/service.serverstransport: "default-unverified@kubernetescrd", traefik.ingress.kubernetes.io/service.serversscheme: "https"}}
spec: {clusterIP: None, ports: [{name: http, port: 80}]}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: scheme, labels: {kubernetes.io/service-name: scheme}}
addressType: IPv4
ports: [{name: http, port: 6443}]
endpoints: [{addresses: [NODE], conditions: {ready: true}}]
---
apiVersion: traefik.io/v1alpha1
kind: ServersTransport
metadata: {name: unverified}
spec:
  insecureSkipVerify: true
---
apiVersion: traefik.io/v1alpha1
kind: TraefikService
metadata: {name: weighted}
spec:
  weighted: {services: [{name: app, port: 80, weight: 0}, {name: mirrored, kind: TraefikService}], sticky: {cookie: {name: side, httpOnly: true}}}
---
apiVersion: traefik.io/v1alpha1
kind: TraefikService
metadata: {name: mirrored}
spec:
  mirroring: {name: other, port: 80, mirrors: [{name: app, port: 80, percent: 100}]}
---
apiVersion: traefik.io/v1alpha1
kind: Middleware
metadata: {name: ask}
spec:
  forwardAuth: {address: "http://auth.default:9003/check", authResponseHeadersRegex: ^X-Auth-, addAuthCookiesToResponse: [session], headerField: X-Auth-User}
---
apiVersion: traefik.io/v1alpha1
kind: Middleware
metadata: {name: login}
spec:
  errors: {status: ["401"], statusRewrites: {"401": 302}, service: {name: other, port: http}, query: "/{status}/{originalStatus}?back={url}"}
---
apiVersion: traefik.io/v1alpha1
kind: Middleware
metadata: {name: spool}
spec:
  buffering: {retryExpression: "IsNetworkError() && Attempts() < 3"}
---
apiVersion: traefik.io/v1alpha1
kind: Middleware
metadata: {name: port}
spec:
  redirectScheme: {scheme: https, port: "8443"}
---
apiVersion: traefik.io/v1alpha1
kind: Middleware
metadata: {name: lan}
spec:
  ipAllowList: {sourceRange: [192.0.2.0/24], rejectStatusCode: 404}
---
apiVersion: traefik.io/v1alpha1
kind: Middleware
metadata: {name: depth}
spec:
  ipAllowList: {sourceRange: [192.0.2.0/24], ipStrategy: {depth: 1}}
---
apiVersion: traefik.io/v1alpha1
kind: Middleware
metadata: {name: hosts}
spec:
  headers: {allowedHosts: [elsewhere.test]}
---
apiVersion: traefik.io/v1alpha1
kind: Middleware
metadata: {name: encoded}
spec:
  encodedCharacters: {allowEncodedHash: true}
---
apiVersion: traefik.io/v1alpha1
kind: Middleware
metadata: {name: secure, namespace: common}
spec:
  redirectScheme: {scheme: https, permanent: true}
---
apiVersion: traefik.io/v1alpha1
kind: IngressRoute
metadata: {name: route}
spec:
  routes:
  - {kind: Rule, match: 'Host(`route.test`) && !PathPrefix(`/setup`)', services: [{name: app, port: 80}]}
  - {kind: Rule, match: 'Host(`route.test`) && PathPrefix(`/feed`) && Method(`GET`)', services: [{name: other, port: 80}]}
---
apiVersion: traefik.io/v1alpha1
kind: IngressRoute
metadata: {name: auth}
spec:
  routes:
  - {kind: Rule, match: 'Host(`auth.test`) && PathPrefix(`/ask`)', services: [{name: app, port: 80}], middlewares: [{name: ask}]}
  - {kind: Rule, match: 'Host(`auth.test`) && PathPrefix(`/login`)', services: [{name: app, port: 80}], middlewares: [{name: login}, {name: ask}]}
  - {kind: Rule, match: 'Host(`auth.test`) && PathPrefix(`/late`)', services: [{name: app, port: 80}], middlewares: [{name: ask}, {name: login}]}
---
apiVersion: traefik.io/v1alpha1
kind: IngressRoute
metadata: {name: fields}
spec:
  routes:
  - {kind: Rule, match: 'Host(`fields.test`) && PathPrefix(`/spool`)', services: [{name: app, port: 80}], middlewares: [{name: spool}]}
  - {kind: Rule, match: 'Host(`fields.test`) && PathPrefix(`/port`)', services: [{name: app, port: 80}], middlewares: [{name: port}]}
  - {kind: Rule, match: 'Host(`fields.test`) && PathPrefix(`/lan`)', services: [{name: app, port: 80}], middlewares: [{name: lan}]}
  - {kind: Rule, match: 'Host(`fields.test`) && PathPrefix(`/depth`)', services: [{name: app, port: 80}], middlewares: [{name: depth}]}
  - {kind: Rule, match: 'Host(`fields.test`) && PathPrefix(`/hosts`)', services: [{name: app, port: 80}], middlewares: [{name: hosts}]}
  - {kind: Rule, match: 'Host(`fields.test`) && PathPrefix(`/encoded`)', services: [{name: app, port: 80}], middlewares: [{name: encoded}]}
---
apiVersion: traefik.io/v1alpha1
kind: IngressRoute
metadata: {name: services}
spec:
  routes:
  - {kind: Rule, match: 'Host(`services.test`) && PathPrefix(`/nested`)', services: [{name: weighted, kind: TraefikService}]}
  - {kind: Rule, match: 'Host(`services.test`) && PathPrefix(`/cookie`)', services: [{name: app, port: 80, sticky: {cookie: {name: id, httpOnly: true, maxAge: 60, path: /cookie}}}]}
  - {kind: Rule, match: 'Host(`services.test`) && PathPrefix(`/host`)', services: [{name: app, port: 80, passHostHeader: false}]}
  - {kind: Rule, match: 'Host(`services.test`) && PathPrefix(`/livez`)', services: [{name: scheme, port: 80, scheme: https, serversTransport: unverified}]}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: paths, annotations: {kubernetes.io/ingress.class: "traefik"}}
spec:
  tls: [{hosts: [paths.test]}]
  rules:
  - host: paths.test
    http:
      paths:
      - {path: '/', pathType: Prefix, backend: {service: {name: app, port: {number: 80}}}}
      - {path: '/feed', pathType: Prefix, backend: {service: {name: other, port: {number: 80}}}}
      - {path: '/dir/', pathType: Prefix, backend: {service: {name: other, port: {number: 80}}}}
      - {path: '/a', pathType: Exact, backend: {service: {name: other, port: {number: 80}}}}
      - {path: '/sticky', pathType: Prefix, backend: {service: {name: sticky, port: {number: 80}}}}
      - {path: '/pinned', pathType: Prefix, backend: {service: {name: pinned, port: {number: 80}}}}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: matcher, annotations: {kubernetes.io/ingress.class: "traefik", traefik.ingress.kubernetes.io/router.pathmatcher: "PathRegexp"}}
spec:
  rules:
  - host: paths.test
    http:
      paths:
      - {path: '/v[0-9]+$', pathType: ImplementationSpecific, backend: {service: {name: other, port: {number: 80}}}}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: low, annotations: {kubernetes.io/ingress.class: "traefik"}}
spec:
  rules:
  - host: priority.test
    http:
      paths:
      - {path: '/', pathType: Prefix, backend: {service: {name: app, port: {number: 80}}}}
      - {path: '/long', pathType: Prefix, backend: {service: {name: app, port: {number: 80}}}}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: high, annotations: {kubernetes.io/ingress.class: "traefik", traefik.ingress.kubernetes.io/router.priority: "1000"}}
spec:
  rules:
  - host: priority.test
    http:
      paths:
      - {path: '/', pathType: Prefix, backend: {service: {name: other, port: {number: 80}}}}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: secure, annotations: {kubernetes.io/ingress.class: "traefik"}}
spec:
  rules:
  - host: secure.test
    http:
      paths:
      - {path: '/', pathType: Prefix, backend: {service: {name: secure, port: {number: 443}}}}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: named, annotations: {kubernetes.io/ingress.class: "traefik"}}
spec:
  rules:
  - host: named.test
    http:
      paths:
      - {path: '/', pathType: Prefix, backend: {service: {name: named, port: {number: 80}}}}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: scheme, annotations: {kubernetes.io/ingress.class: "traefik"}}
spec:
  rules:
  - host: scheme.test
    http:
      paths:
      - {path: '/', pathType: Prefix, backend: {service: {name: scheme, port: {number: 80}}}}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: both, annotations: {kubernetes.io/ingress.class: "traefik", traefik.ingress.kubernetes.io/router.entrypoints: "web,websecure"}}
spec:
  tls: [{hosts: [ports.test]}]
  rules:
  - host: ports.test
    http:
      paths:
      - {path: '/both', pathType: Prefix, backend: {service: {name: app, port: {number: 80}}}}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: websecure, annotations: {kubernetes.io/ingress.class: "traefik", traefik.ingress.kubernetes.io/router.entrypoints: "websecure"}}
spec:
  rules:
  - host: ports.test
    http:
      paths:
      - {path: '/websecure', pathType: Prefix, backend: {service: {name: app, port: {number: 80}}}}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: tls, annotations: {kubernetes.io/ingress.class: "traefik", traefik.ingress.kubernetes.io/router.tls: "true"}}
spec:
  rules:
  - host: ports.test
    http:
      paths:
      - {path: '/tls', pathType: Prefix, backend: {service: {name: app, port: {number: 80}}}}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: shared, annotations: {kubernetes.io/ingress.class: "traefik", traefik.ingress.kubernetes.io/router.middlewares: "common-secure@kubernetescrd"}}
spec:
  rules:
  - host: shared.test
    http:
      paths:
      - {path: '/', pathType: Prefix, backend: {service: {name: app, port: {number: 80}}}}
