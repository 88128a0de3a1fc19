# The commands for people and for CI. `verify` never writes to the tree, `fix` may.

.PHONY: demo deb hosts test labs soak campaign quick check verify fix setup long bench clean

# Shows the main job: the primary's host dies, a standby takes over, and no row is lost.
DEMO_BUILD ?= cargo build --locked --bin regent
demo:
	scripts/need-rust
	scripts/need-postgres
	scripts/need-haproxy
	$(DEMO_BUILD)
	target/debug/regent demo

# Builds the Debian package, in target/deb.
deb:
	scripts/need-rust
	cargo build --release --locked --bin regent
	deploy/debian/build target/release/regent target/deb

# Follows the pages on installation, upgrade and migration on hosts with systemd. It needs root.
hosts:
	scripts/hosts

# The tests for each change: unit, property, crash-state, end-to-end, simulation, and three minutes of faults.
test: setup
	scripts/test

# All labs with databases, also the slow variants that `test` leaves out (tests/long-labs).
labs: setup
	scripts/labs

# Faults against real processes for hours, and each named plan. It needs root. A second call goes on where the
# first one ended, as long as the product's sources are the same. MINUTES limits one soak of one call.
HOURS ?= 3
SOAK ?= quorum lease previous
soak:
	jepsen/run plans
	trap 'jepsen/run evidence' EXIT; set -e; \
	  for soak in $(SOAK); do jepsen/run soak $$soak --hours $(HOURS) $(if $(MINUTES),--minutes $(MINUTES)); done

# 100,000 role changes in the simulator, and 10,000 for each kind of proof.
campaign:
	scripts/need-rust
	cargo build --locked --workspace --exclude regent-tidy --bins
	target/debug/regent-sim --depth databases --campaign jepsen/results/simulation.json --code "$$(scripts/code-hash)"
	jepsen/run evidence

# A short check while you work: format and tidy, lints and unit tests of the crates that you changed, and a
# few simulator seeds.
quick:
	scripts/need-rust
	scripts/quick

# The whole check, as CI runs it.
verify: check test

# Formatting, lints, licences and docs. It never writes to the tree.
check: setup
	cargo fmt --all --check
	cargo test --locked --quiet -p regent-tidy
	cargo clippy --workspace --all-targets --locked -- -D warnings
	scripts/deny
	RUSTDOCFLAGS="-D warnings" cargo doc --workspace --no-deps --locked --quiet

# Formats the code, and rewrites the files that tests compare against (core scripts, CLI reference).
fix:
	scripts/need-rust
	cargo fmt --all
	UPDATE=1 cargo test --locked -p regent-core --lib -q state::tests::script
	UPDATE=1 cargo test --locked --test it -q the_reference_of_verbs

# Installs what the tests need beyond cargo. Without the right to do so, it prints the command that does.
setup:
	scripts/setup

# Runs that take too long for every change: an upgrade, hundreds of kills, thousands of seeds.
long: setup
	scripts/long

# Measures the rows of docs/performance.md on this machine.
bench:
	scripts/bench

clean:
	cargo clean
