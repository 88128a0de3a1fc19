# The gate (.ci/run) for each push and pull request. A tag also needs the second tier of tests before its release is built.
# This workflow is checked with actionlint. It has not run on GitHub.
name: CI

on:
  push:
    branches: [main]
    tags: ["v*"]
  pull_request:

permissions:
  contents: read

env:
  CARGO_INCREMENTAL: "0"

jobs:
  check:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v4
      # The tests take PostgreSQL 18 and some tools from conda-forge.
      - uses: mamba-org/setup-micromamba@v2
      - name: .ci/run
        env:
          # A runner keeps nothing between runs.
          REGENT_CI_CACHE: ""
        # As root, for network namespaces and mounts. PostgreSQL's user must be able to reach the program.
        run: |
          chmod o+x "$HOME"
          sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" .ci/run
      - name: make test-all
        if: github.ref_type == 'tag'
        run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" make test-all

  release:
    if: startsWith(github.ref, 'refs/tags/v')
    needs: check
    runs-on: ubuntu-22.04
    timeout-minutes: 150
    steps:
      - uses: actions/checkout@v4
        with:
          # The package's revision counts the commits.
          fetch-depth: 0
      # For helm, and the compilers for glibc 2.28.
      - uses: mamba-org/setup-micromamba@v2
      - run: sudo apt-get update && sudo apt-get install -y rpm
      - run: make release
      - uses: actions/upload-artifact@v4
        with:
          name: regent-${{ github.ref_name }}
          path: target/dist
