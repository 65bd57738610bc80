# Every node serves the Ingresses of this class, and those that name no class.
apiVersion: networking.k8s.io/v1
kind: IngressClass
metadata:
  name: rk
  annotations:
    ingressclass.kubernetes.io/is-default-class: "true"
spec:
  controller: rk.io/ingress
