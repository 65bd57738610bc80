resources: [base]
namePrefix: x-
configurations: [refs.yaml]
