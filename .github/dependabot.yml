version: 2

updates:
  - package-ecosystem: cargo
    # The weekly workflow tries the newest drivers for compat-tests/rust-drivers.
    directories: [/, /examples/sqlx-notes]
    schedule:
      interval: monthly
    # Raising a requirement would restrict the programs that depend on dq, so that stays a manual decision.
    versioning-strategy: lockfile-only
    allow:
      - dependency-type: all
    ignore:
      # Later versions build ICU.
      - dependency-name: idna_adapter
    # One pull request, so that the tests run once for all updates.
    groups:
      crates:
        patterns: ["*"]

  - package-ecosystem: github-actions
    directory: /
    schedule:
      interval: monthly
    groups:
      actions:
        patterns: ["*"]
