# The commands for developers and for CI. A bare `make` prints the lines that begin with `##`, and runs nothing else.

SHELL := bash
.PHONY: help demo test manual quick fix check verify test-all labs console observability patroni-tools operator test-rest \
  hosts cgroup-v2 kubernetes long soak campaign fuzz bench deb rpm image-context release basics setup clean

help:
	@awk -F ':.*## ' '/^## / { printf "%s%s\n", groups++ ? "\n" : "", substr($$0, 4) } \
	  /^[a-z0-9-]+:.*## / { printf "  make %-14s %s\n", $$1, $$2 }' Makefile

## Try Regent

demo: basics ## the primary's host dies, a standby takes over, and no row is lost
	scripts/demo

test: basics ## unit, property and model tests, and real PostgreSQL under its main faults
	scripts/test/basic

manual: ## build the manual as a site with search, in target/manual
	scripts/manual/build

## Check a change (see CONTRIBUTING.md)

quick: ## while you work: formatting, and the unit tests of the crates that you changed
	scripts/install/need-rust
	scripts/test/quick

fix: ## format the code, and rewrite generated code, references and expected results
	scripts/install/need-rust
	cargo fmt --all
	UPDATE=1 cargo test --locked --workspace -q --test generated
	. scripts/lib/one-build && UPDATE=1 cargo test "$${anchors[@]}" -q -p regent-core --lib -- state::tests::script decide::catalog
	. scripts/lib/one-build && UPDATE=1 cargo test "$${anchors[@]}" -q -p regent-cli --lib -- status::tests declare::tests
	UPDATE=1 cargo test --locked --workspace -q --test it the_reference_of_verbs

verify: ## the gate, as CI runs it: demo, test, check, operator, and a fixed list of labs
	REGENT_CI_CACHE= .ci/run

test-all: ## the second tier: all other tests, or those of some areas with AREA="restores sites"
	scripts/test/all $(AREA)

## Run one part of those checks

check: setup ## formatting, lints, type checks, licences and the manual's links
	scripts/lint/all

operator: ## lints and unit tests of the Kubernetes operator and its chart; needs no cluster
	scripts/operator

labs: setup ## all labs with databases, from both tiers
	scripts/nextest --profile labs

console: basics ## Chromium drives the console through the loss of a region
	scripts/test/console

observability: basics ## a real Prometheus runs the alert rules and the dashboards' queries
	scripts/test/observability

patroni-tools: ## compare what check_patroni and HAProxy see of Regent and of a real Patroni
	scripts/test/patroni-tools

# Each test of both tiers that `make test` leaves out.
test-rest: setup
	scripts/nextest --profile gate
	scripts/test/all

## Test a release (see RELEASING.md); most of these need root, and some take hours

hosts: ## follow the pages on installation, upgrade and migration on hosts with systemd
	scripts/test/hosts

cgroup-v2: ## the fencer, runc and the systemd units in an emulated machine with only cgroup v2
	scripts/test/cgroup-v2 $(PARTS)

kubernetes: ## follow docs/kubernetes.md on a real Kubernetes, and then cause faults
	scripts/kubernetes

long: setup ## an upgrade from the last release, all PostgreSQL versions, thousands of seeds
	scripts/test/long

# A second call continues where the first one ended, as long as the product's sources are the same. MINUTES limits one
# soak of one call.
HOURS ?= 3
SOAK ?= quorum lease previous
soak: ## each named plan, and random faults against real processes for HOURS in each mode
	jepsen/run plans
	trap 'jepsen/run evidence' EXIT; set -e; \
	  for soak in $(SOAK); do jepsen/run soak $$soak --hours $(HOURS) $(if $(MINUTES),--minutes $(MINUTES)); done

campaign: ## 100,000 role changes in the simulator, and 10,000 for each kind of proof
	scripts/install/need-rust
	cargo build --locked --config .cargo/optimised.toml --workspace --bins --test tidy
	mkdir -p jepsen/results/simulation
	target/debug/regent-sim --depth databases --code "$$(scripts/code-hash)" \
	  --campaign "jepsen/results/simulation/$$(cat tests/previous)-$$(scripts/code-hash).json"
	jepsen/run evidence

FUZZ_SECONDS ?= 300
fuzz: setup ## fuzz each of Regent's own parsers for FUZZ_SECONDS
	REGENT_FUZZ_SECONDS=$(FUZZ_SECONDS) scripts/nextest --profile fuzz

bench: ## measure the figures of docs/performance.md on this machine
	scripts/bench

## Build packages

deb: ## the Debian package for this machine's glibc or a newer one, in target/deb
	scripts/install/need-rust
	cargo build --release --locked --bin regent
	deploy/debian/build target/release/regent target/deb

rpm: ## the same as an RPM, in target/rpm
	scripts/install/need-rust
	cargo build --release --locked --bin regent
	deploy/rpm/build target/release/regent target/rpm

image-context: ## the files that deploy/container/Containerfile needs, in target/image
	scripts/install/need-rust
	cargo build --release --locked --bin regent
	rm -rf target/image
	deploy/debian/build target/release/regent target/image
	operator=$$(scripts/operator release) && install -m 755 --strip "$$operator" target/image

release: ## all packages and tarballs for glibc 2.28 on x86_64 and aarch64, in target/dist
	scripts/release/build

## Install and clean up; without root, these print the command that installs

basics: ## what demo and test need: PostgreSQL and HAProxy
	@scripts/install/need-rust
	@scripts/install/need-postgres
	@scripts/install/need-haproxy

setup: ## what the other tests need
	scripts/install/setup

clean: ## remove the build and the tests' tools
	cargo clean
