# Parts of manifests as people write them, by format, kind and name. The test puts `apiVersion`, `kind` and
# `metadata.name` before each part. A `Container` part has the further fields of a PodTemplate's only container.
yaml:
  ConfigMap:
    plain: "data:\n  a: b\n  script: |\n    one\n\n    two\n  folded: >-\n    one\n    two\n  text: caf\u00e9\n"
    tab-after-a-colon: "data:\n  a:\tb\t# comment\n"
    tab-in-a-block: "data:\n  makefile: |\n    all:\n    \techo\n"
    tab-on-an-empty-line: "data:\n  a: \"b\"\n\t\n  c: d\n"
    tab-as-indentation: "data:\n\ta: b\n"
    no-space-after-a-colon: "data:\n  a:b\n"
    colon-in-a-value: "data:\n  a: b: c\n"
    comment-without-a-space: "data:\n  a: \"b\"# comment\n  c: d#e\n"
    no-break-space: "data:\n  a: b\u00a0\n"
    unindented-quoted-lines: "data:\n  a: \"one\n two\"\n"
    unindented-flow-lines: "data: {\na: b,\n}\n"
    block-with-a-long-empty-line: "data:\n  a: |+\n    one\n      \n\n  b: |2\n     two\n"
    block-at-the-end-without-a-line-break: "data:\n  a: |\n    one"
    escapes: "data:\n  a: \"\\e[0m \\x41 \\u00e9 \\0 \\_\"\n  b: 'it''s'\n"
    windows-path: "data:\n  a: \"C:\\dir\"\n"
    repeated-key: "data:\n  a: first\n  a: second\n"
    repeated-mapping: "data:\n  a: b\ndata:\n  c: d\n"
    null-fields: "  labels:\n  annotations: ~\n  finalizers: null\ndata:\nimmutable:\n"
    null-values: "  labels:\n    a:\ndata:\n  a:\n  b: ~\n"
    another-case: "Data:\n  a: b\nImmutable: true\n"
    number-keys: "data:\n  9000: a\n  1.5: b\n"
    boolean-keys: "data:\n  on: a\n  n: b\n"
    times: "data:\n  a: 2024-01-02\n  b: 2024-01-02T03:04:05Z\n  c: 22:22\n  d: 1.2.3\n"
    tags: "data:\n  a: !!str 5\n  b: !custom c\n"
    number-as-a-string: "data:\n  a: 8080\n"
    boolean-as-a-string: "data:\n  a: yes\n"
    old-boolean: "immutable: Yes\n"
    quoted-boolean: "immutable: \"true\"\n"
    anchors: "  labels: &labels\n    a: &value b\ndata:\n  <<: *labels\n  a: own\n  c: *value\n"
    merge-after-a-key: "  labels: &labels {a: merged}\ndata:\n  a: own\n  <<: *labels\n"
    merge-of-a-list: "  labels: &one {a: one}\n  annotations: &two {a: two, b: two}\ndata:\n  <<: [*one, *two]\n"
    repeated-anchor: "data:\n  a: &x one\n  b: &x two\n  c: *x\n"
    unknown-anchor: "data:\n  a: *missing\n"
    unfilled-template: "data:\n  a: {{ .Values.a }}\n"
    shell-variable: "data:\n  a: ${A}\n  b: $(B) [c] {d}\n"
  Secret:
    wrapped-base64: "data:\n  a: |\n    YWJj\n    ZGVm\n"
    folded-base64: "data:\n  a: YWJj\n    ZGVm\n"
    base64-without-padding: "data:\n  a: YQ\n"
    base64-with-trailing-bits: "data:\n  a: YR==\n"
    empty-values: "type:\ndata:\n  a:\n  b: \"\"\nstringData:\n  c:\n"
  Container:
    octal: "securityContext: {runAsUser: 0755, runAsGroup: 0o17}"
    other-numbers: "securityContext: {runAsUser: 1_000, runAsGroup: 0x1F}, ports: [{containerPort: +80}]"
    not-octal: "ports: [{containerPort: 08080}]"
    whole-floats: "securityContext: {runAsUser: 1e+06}, ports: [{containerPort: 80.0}]"
    old-booleans: "stdin: on, tty: N"
    quantities: "resources: {limits: {cpu: .5, memory: 1e9, ephemeral-storage: 1.5Gi}, requests: {cpu: '0.10'}}"
    quantity-with-spaces: "resources: {limits: {memory: ' 1Gi '}}"
    quantity-in-another-case: "resources: {limits: {memory: 1gi}}"
    null-quantity: "resources: {limits: {cpu: null}}"
    quoted-port: "ports: [{containerPort: '80'}]"
    quoted-probe-port: "livenessProbe: {tcpSocket: {port: '80'}}"
    null-fields: "env: [{name: A, value: null}], args: null, resources: null, imagePullPolicy: null"
    null-argument: "args: [a, null]"
    null-list-item: "env: [null]"
    mapping-for-a-list: "env: {}"
    list-for-a-mapping: "resources: []"
    value-in-another-case: "imagePullPolicy: always"
json:
  ConfigMap:
    plain: '"data": {"a": "b"}'
    repeated-key: '"data": {"a": "first", "a": "second"}'
    repeated-mapping: '"data": {"a": "b"}, "data": {"c": "d"}'
    null-values: '"data": {"a": null}, "binaryData": null, "immutable": null'
    another-case: '"Data": {"a": "b"}'
    number-as-a-string: '"data": {"a": 1}'
    trailing-comma: '"data": {"a": "b",}'
    half-a-surrogate-pair: '"data": {"a": "\ud83d"}'
  Container:
    whole-float: '"ports": [{"containerPort": 80.0}]'
    quoted-port: '"ports": [{"containerPort": "80"}]'
    numbers-as-quantities: '"resources": {"limits": {"cpu": 0.5, "memory": 1e9}}'
    null-argument: '"args": ["a", null]'
