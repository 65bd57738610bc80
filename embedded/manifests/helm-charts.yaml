# The CRDs of k3s's helm-controller (helm.cattle.io/v1), with the same names and defaults.
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: helmcharts.helm.cattle.io
spec:
  group: helm.cattle.io
  scope: Namespaced
  names: {kind: HelmChart, listKind: HelmChartList, plural: helmcharts, singular: helmchart, shortNames: [hc]}
  versions:
  - name: v1
    served: true
    storage: true
    subresources: {status: {}}
    additionalPrinterColumns:
    - {name: Repo, type: string, jsonPath: .spec.repo}
    - {name: Chart, type: string, jsonPath: .spec.chart}
    - {name: Version, type: string, jsonPath: .spec.version}
    - {name: TargetNamespace, type: string, jsonPath: .spec.targetNamespace}
    - {name: Bootstrap, type: boolean, jsonPath: .spec.bootstrap}
    - {name: Failed, type: string, jsonPath: ".status.conditions[?(@.type==\"Failed\")].status"}
    - {name: Job, type: string, jsonPath: .status.jobName, priority: 10}
    schema:
      openAPIV3Schema:
        description: A Helm release that the cluster installs and upgrades, and uninstalls when this object is deleted.
        type: object
        properties:
          apiVersion: {type: string}
          kind: {type: string}
          metadata: {type: object}
          spec:
            type: object
            properties:
              chart: {type: string, description: "Name of the chart in its repository, or the URL of an archive or an OCI registry."}
              chartContent: {type: string, description: "The chart itself, a .tgz in Base64, instead of chart and version."}
              repo: {type: string, description: "URL of the chart's repository."}
              version: {type: string, description: "Version of the chart. Defaults to the latest."}
              targetNamespace: {type: string, description: "Namespace of the release. Defaults to the namespace of this object."}
              createNamespace: {type: boolean, description: "Create the target namespace if it does not exist."}
              values: {description: "Values of the chart.", x-kubernetes-preserve-unknown-fields: true}
              valuesContent: {type: string, description: "Values of the chart, as the text of a YAML file."}
              valuesSecrets:
                description: Values of the chart from Secrets of this namespace.
                type: array
                items:
                  type: object
                  properties:
                    name: {type: string, description: "Name of the Secret."}
                    keys: {type: array, items: {type: string}, description: "Keys of the Secret that hold YAML values files, applied in this order."}
                    ignoreUpdates: {type: boolean, description: "The Secret may be missing, and its changes do not upgrade the release."}
              set:
                description: Individual values, which take precedence over all others.
                type: object
                additionalProperties:
                  anyOf: [{type: integer}, {type: string}]
                  x-kubernetes-int-or-string: true
              authSecret:
                description: Secret of type kubernetes.io/basic-auth or kubernetes.io/tls for the repository.
                type: object
                properties: {name: {type: string, default: ""}}
                x-kubernetes-map-type: atomic
              authPassCredentials: {type: boolean, description: "Pass the credentials to all domains that the repository refers to."}
              dockerRegistrySecret:
                description: Secret of type kubernetes.io/dockerconfigjson for an OCI registry of charts.
                type: object
                properties: {name: {type: string, default: ""}}
                x-kubernetes-map-type: atomic
              repoCA: {type: string, description: "CA certificates for the repository, in PEM."}
              repoCAConfigMap:
                description: ConfigMap whose entries are CA certificates for the repository.
                type: object
                properties: {name: {type: string, default: ""}}
                x-kubernetes-map-type: atomic
              insecureSkipTLSVerify: {type: boolean, description: "Do not check the certificate of the chart's host."}
              plainHTTP: {type: boolean, description: "Fetch the chart without TLS."}
              failurePolicy:
                description: "Action after a failed install or upgrade: reinstall, retry, or abort (leave the release for manual repair)."
                type: string
                default: reinstall
                enum: [abort, reinstall, retry]
              backOffLimit: {type: integer, format: int32, description: "Number of retries of the Job. Defaults to 1000."}
              timeout: {type: string, description: "How long Helm waits for one operation, such as 10m."}
              takeOwnership: {type: boolean, description: "Adopt objects that already exist."}
              serverSide: {type: string, enum: ["true", "false", "auto"], description: "Whether Helm uses server-side apply."}
              forceConflicts: {type: boolean, description: "Force conflicts with other field managers in server-side apply."}
              driver:
                description: Helm's storage driver for releases.
                type: string
                default: secret
                enum: [secret, configmap]
              bootstrap: {type: boolean, description: "The chart is needed before nodes can become Ready, such as a CNI plugin."}
              jobImage: {type: string, description: "Image that runs Helm."}
              helmVersion: {type: string, description: "Must be v3 or empty."}
              podSecurityContext: {type: object, x-kubernetes-preserve-unknown-fields: true, description: "Security context of the pod that runs Helm."}
              securityContext: {type: object, x-kubernetes-preserve-unknown-fields: true, description: "Security context of the container that runs Helm."}
          status:
            type: object
            properties:
              jobName: {type: string, description: "Job that installs, upgrades or uninstalls the chart."}
              conditions:
                description: The conditions JobCreated and Failed.
                type: array
                x-kubernetes-list-type: map
                x-kubernetes-list-map-keys: [type]
                items:
                  type: object
                  required: [type, status]
                  properties:
                    type: {type: string}
                    status: {type: string}
                    reason: {type: string}
                    message: {type: string}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: helmchartconfigs.helm.cattle.io
spec:
  group: helm.cattle.io
  scope: Namespaced
  names: {kind: HelmChartConfig, listKind: HelmChartConfigList, plural: helmchartconfigs, singular: helmchartconfig, shortNames: [hcc]}
  versions:
  - name: v1
    served: true
    storage: true
    schema:
      openAPIV3Schema:
        description: Additional values for the HelmChart of the same name.
        type: object
        properties:
          apiVersion: {type: string}
          kind: {type: string}
          metadata: {type: object}
          spec:
            type: object
            properties:
              values: {description: "Values of the chart.", x-kubernetes-preserve-unknown-fields: true}
              valuesContent: {type: string, description: "Values of the chart, as the text of a YAML file."}
              valuesSecrets:
                description: Values of the chart from Secrets of this namespace.
                type: array
                items:
                  type: object
                  properties:
                    name: {type: string, description: "Name of the Secret."}
                    keys: {type: array, items: {type: string}, description: "Keys of the Secret that hold YAML values files, applied in this order."}
                    ignoreUpdates: {type: boolean, description: "The Secret may be missing, and its changes do not upgrade the release."}
              failurePolicy: {type: string, enum: [abort, reinstall, retry], description: "Overrides the same field of the HelmChart."}
              serverSide: {type: string, enum: ["true", "false", "auto"], description: "Overrides the same field of the HelmChart."}
              forceConflicts: {type: boolean, description: "Overrides the same field of the HelmChart."}
