# Every node serves the Gateways of this class.
apiVersion: gateway.networking.k8s.io/v1
kind: GatewayClass
metadata:
  name: rk
spec:
  controllerName: rk.io/gateway
