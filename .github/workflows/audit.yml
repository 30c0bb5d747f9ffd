# Checks the locked dependencies for known vulnerabilities. Linted, but it has never run.
name: audit

on:
  workflow_dispatch:
  schedule:
    - cron: "41 4 * * *"
  pull_request:
    paths: [deploy/lock.txt, protos/typescript/package-lock.json]

permissions:
  contents: read

jobs:
  python:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v7.0.1
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6.0.0
        with:
          python-version-file: .python-version
      - run: make audit

  typescript:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v7.0.1
        with:
          persist-credentials: false
      - uses: actions/setup-node@v7.0.0
        with:
          node-version: "26.15.1"
      - run: npm audit --package-lock-only
        working-directory: protos/typescript
