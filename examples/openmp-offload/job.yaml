apiVersion: batch/v1
kind: Job
metadata:
  name: openmp-offload
spec:
  backoffLimit: 0
  template:
    spec:
      restartPolicy: Never
      containers:
      - name: offload
        image: rk.local/openmp-offload:1
        imagePullPolicy: Never
        # Add --require-device to fail the Job if OpenMP falls back to the host.
        command: [/usr/local/bin/offload]
        resources:
          limits:
            nvidia.com/gpu: 1
        securityContext:
          runAsNonRoot: true
          runAsUser: 65534
          allowPrivilegeEscalation: false
          capabilities: {drop: [ALL]}
          seccompProfile: {type: RuntimeDefault}
