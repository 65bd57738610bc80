version: 2
updates:
  - package-ecosystem: cargo
    directory: /
    schedule:
      interval: weekly
    groups:
      cargo:
        update-types: [minor, patch]

  - package-ecosystem: npm
    directory: /.ci/javascript
    schedule:
      interval: monthly
    groups:
      npm:
        patterns: ["*"]
    ignore:
      # check-types.mjs uses the compiler API of TypeScript 5.
      - dependency-name: typescript
        update-types: ["version-update:semver-major"]
      # The types describe the oldest supported Node.js version.
      - dependency-name: "@types/node"
        update-types: ["version-update:semver-major"]

  - package-ecosystem: github-actions
    directory: /
    schedule:
      interval: monthly
    groups:
      actions:
        patterns: ["*"]
