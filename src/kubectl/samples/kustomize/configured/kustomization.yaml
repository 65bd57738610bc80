resources: [all.yaml]
namePrefix: x-
configurations: [refs.yaml]
