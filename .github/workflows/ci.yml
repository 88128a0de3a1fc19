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
  # The rust-version of Cargo.toml. The quotes keep YAML from reading it as the number 1.1.
  RUSTUP_TOOLCHAIN: "1.100"

jobs:
  check:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v6
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component clippy,rustfmt
      - uses: actions/setup-node@v6
        with:
          node-version-file: .node-version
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
      - uses: actions/checkout@v6
        with:
          # The package's revision counts the commits.
          fetch-depth: 0
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --target aarch64-unknown-linux-gnu
      - uses: actions/setup-node@v6
        with:
          node-version-file: .node-version
      # For helm, and the C compilers for glibc 2.28.
      - uses: mamba-org/setup-micromamba@v2
      - run: sudo apt-get update && sudo apt-get install -y rpm
      - run: make release
      - uses: actions/upload-artifact@v7
        with:
          name: regent-${{ github.ref_name }}
          path: target/dist
