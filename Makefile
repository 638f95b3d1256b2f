# Three commands: `make demo`, `make test` and `make bench`. They install what they need from Debian's packages if it is missing
# (as root; else they print the line to run), and build into one folder outside the checkout.

export CARGO_TARGET_DIR ?= $(HOME)/.cache/dos-cluster/target
export CARGO_TERM_COLOR ?= auto
# RocksDB is compiled once for this machine: quickly for the demo and the tests, optimised for what is measured or installed.
ROCKSDB_OPT = -Og
export ROCKSDB_LIB_DIR = $(shell .ci/rocksdb --where $(ROCKSDB_OPT))
SIM_TARGET_DIR = $(CARGO_TARGET_DIR)-sim
IN_SIM = cd cluster-tests/sim && CARGO_TARGET_DIR=$(SIM_TARGET_DIR)
FUZZ_TARGET_DIR = $(CARGO_TARGET_DIR)-fuzz
IN_FUZZ = cd cluster-tests/fuzz && CARGO_TARGET_DIR=$(FUZZ_TARGET_DIR)
FUZZ_TARGETS = legacy ops event_log scan
FUZZ_SECONDS ?= 60
TOOLS = $(HOME)/.cache/dos-cluster/tools
CARGO_FUZZ = $(TOOLS)/cargo-fuzz-0.13.1
RUN_FUZZ = CARGO_TARGET_DIR=$(FUZZ_TARGET_DIR) $(CARGO_FUZZ)/bin/cargo-fuzz fuzz run -s none --fuzz-dir cluster-tests/fuzz
CARGO_DEB = $(TOOLS)/cargo-deb-3.8.0
PYTHON = $(TOOLS)/python
WITH_CARGO_DEB = PATH="$(CARGO_DEB)/bin:$$PATH"
BENCH = $(CARGO_TARGET_DIR)/release/dos-cluster bench
# On the disk of the checkout: a temporary directory may be in memory, where nothing is synced.
BENCH_DIR = target/bench
DOS_SIM = $(SIM_TARGET_DIR)/debug/dos-sim
PLANTED_BUGS = ack-before-majority ack-before-sync no-fence vote-not-synced purge-too-far
DOS_JEPSEN = $(CARGO_TARGET_DIR)/debug/dos-jepsen

.PHONY: demo demo-legacy bench test build release deb fix fmt clippy client doc unit cluster python-test upgrade-test install-test sim jepsen jepsen-short jepsen-planted jepsen-program fuzz corpus deny packages

demo: build
	$(CARGO_TARGET_DIR)/debug/dos-cluster demo
	@echo 'The other story, with workers that speak the old protocol: make demo-legacy' >&2

demo-legacy: build
	$(CARGO_TARGET_DIR)/debug/dos-cluster demo legacy

# About five minutes, on a machine that does nothing else: what the machine can do, then what the cluster does on it.
bench: release
	mkdir -p $(BENCH_DIR)
	$(BENCH) --probe W1 W2 W3 W4 W5 W6 C1 R1 F1 H1 --start-nodes 3 --dir $(BENCH_DIR)/servers > $(BENCH_DIR)/results.jsonl
	$(BENCH) --report $(BENCH_DIR)/results.jsonl > $(BENCH_DIR)/report.html
	@echo 'The lines are in $(BENCH_DIR)/results.jsonl, the charts in $(BENCH_DIR)/report.html' >&2

# `--examples`, of which there are none, selects the features that the tests have: they use what is compiled here.
build: packages
	$(call cargo_build,--workspace --examples)

release: ROCKSDB_OPT = -O2
release: packages
	$(call cargo_build,--release)

# RocksDB is compiled beside the rest, which needs it in the last step only.
define cargo_build
	@.ci/rocksdb $(ROCKSDB_OPT) >/dev/null & rocksdb=$$!; \
		cargo build --locked --lib $(1) && wait $$rocksdb || { kill $$rocksdb 2>/dev/null; exit 1; }
	cargo build --locked --bin dos-cluster $(1)
endef

# For the release of Debian that this machine has.
deb: release $(CARGO_DEB)
	@.ci/packages dpkg-shlibdeps=dpkg-dev
	$(WITH_CARGO_DEB) .ci/deb $(CARGO_TARGET_DIR)/release/dos-cluster target/debian

test: packages fmt clippy client doc unit cluster python-test upgrade-test jepsen-short install-test sim fuzz

fmt:
	cargo fmt --all --check
	cd cluster-tests/sim && cargo fmt --check
	cd cluster-tests/fuzz && cargo fmt --check

clippy: packages
	cargo clippy --locked --workspace --all-targets -- -D warnings
	$(IN_SIM) cargo clippy --locked --all-targets -- -D warnings
	$(IN_FUZZ) cargo clippy --locked --lib -- -D warnings

# What a worker links, without the server and without RocksDB, in a program of an earlier release.
client: packages
	cargo check --locked -p dos-cluster-compat --lib

doc: packages
	RUSTDOCFLAGS="-D warnings" cargo doc --locked --no-deps --workspace

unit: build
	cargo test --locked --lib --bins -p dos-cluster -p dos-jepsen
	cargo test --locked --lib --no-default-features --features server storage::state # as the simulation has it

cluster: build
	@.ci/packages jq=jq
	cargo test --locked -p dos-cluster-tests -p dos-cluster-compat

# The contract as other languages get it: compiled by protoc itself, and spoken by the worker in Python that the pages show.
python-test: build $(PYTHON)/installed
	cluster-tests/python/test.sh $(PYTHON)/bin $(CARGO_TARGET_DIR)/debug/dos-cluster

# Nodes of the first release and of this build in one cluster.
upgrade-test: build
	@program=$$(env -u CARGO_TARGET_DIR cluster-tests/compat/released.sh) && if [ -n "$$program" ]; then \
		RELEASED_PROGRAM=$$program cargo test --locked -p dos-cluster-compat upgrade -- --ignored; \
	else echo 'skipped: this checkout has no history to build the first release from' >&2; fi

# As strangers install it: by cargo, from a package and from a repository, and by apt on a clean Debian.
install-test: build $(CARGO_DEB)
	cluster-tests/install/cargo.sh
	$(WITH_CARGO_DEB) cluster-tests/install/debian.sh $(CARGO_TARGET_DIR)/debug/dos-cluster

sim: packages
	$(IN_SIM) cargo test --locked
	$(IN_SIM) cargo build --locked
	$(DOS_SIM) --seeds 0..100 --seconds 20
	$(DOS_SIM) --seeds 0..5 --seconds 20 --check-determinism
	$(DOS_SIM) --seed 1 --links
	$(DOS_SIM) --seeds 0..20 --seconds 20 --mutation ack_before_sync --expect-violation

# Ten minutes of real faults on real processes, as root: each node has a network and a disk of its own.
jepsen: jepsen-program
	$(DOS_JEPSEN) run

# Every kind of fault a few times.
jepsen-short: build
	@if unshare --net --mount true 2>/dev/null; then \
		$(MAKE) jepsen-program && $(DOS_JEPSEN) run --time 210s; \
	else echo 'skipped: only root can give each node a network and a disk of its own, to break them' >&2; fi

# Builds that break a promise on purpose, one after the other: each must be found.
jepsen-planted: jepsen-program
	cargo build --locked --features planted-bugs
	cp $(CARGO_TARGET_DIR)/debug/dos-cluster $(CARGO_TARGET_DIR)/debug/dos-cluster-planted
	cargo build --locked
	@set -e; for bug in $(PLANTED_BUGS); do \
		$(DOS_JEPSEN) run --time 5m --planted-bug $$bug --program $(CARGO_TARGET_DIR)/debug/dos-cluster-planted; \
	done

jepsen-program: build
	@.ci/packages nft=nftables ip=iproute2 mkfs.ext4=e2fsprogs
	cargo build --locked -p dos-jepsen

# Coverage counters without a sanitizer, which stable Rust has not. Begins with the corpus of the checkout; what is found is added
# to the copy outside, from which `make corpus` packs a new one.
fuzz: packages $(CARGO_FUZZ)
	@set -e; for target in $(FUZZ_TARGETS); do \
		mkdir -p $(FUZZ_TARGET_DIR)/corpus/$$target; \
		tar -xzf cluster-tests/fuzz/corpus/$$target.tar.gz -C $(FUZZ_TARGET_DIR)/corpus/$$target; \
		$(RUN_FUZZ) $$target $(FUZZ_TARGET_DIR)/corpus/$$target -- -max_total_time=$(FUZZ_SECONDS) -timeout=10 \
			-max_len=4096 -rss_limit_mb=1024 -print_final_stats=1 -verbosity=0 -artifact_prefix=$(FUZZ_TARGET_DIR)/$$target-; \
	done

# Packs what fuzzing has found, minimised: the same inputs give the same archive.
corpus: packages $(CARGO_FUZZ)
	@set -e; for target in $(FUZZ_TARGETS); do \
		minimised=$$(mktemp -d); \
		$(RUN_FUZZ) $$target $$minimised $(FUZZ_TARGET_DIR)/corpus/$$target -- -merge=1 -max_len=4096 -verbosity=0; \
		tar --sort=name --format=ustar --mtime=@0 --owner=0 --group=0 --numeric-owner --mode=u=rwX,go=rX -C $$minimised -cf - . | \
			gzip -9n > cluster-tests/fuzz/corpus/$$target.tar.gz; \
		rm -r $$minimised; \
	done

$(CARGO_FUZZ):
	cargo install --locked cargo-fuzz --version 0.13.1 --root $@

$(CARGO_DEB):
	cargo install --locked cargo-deb --version 3.8.0 --root $@

$(PYTHON)/installed: cluster-tests/python/requirements.txt
	@python3 -c 'import ensurepip' 2>/dev/null || .ci/packages ensurepip=python3-venv
	python3 -m venv $(PYTHON)
	$(PYTHON)/bin/pip install --quiet --disable-pip-version-check --requirement $<
	touch $@

fix:
	cargo fmt --all
	cd cluster-tests/sim && cargo fmt
	cd cluster-tests/fuzz && cargo fmt
	cargo clippy --workspace --all-targets --fix --allow-dirty --allow-staged

deny:
	cargo deny --config .deny.toml check bans licenses sources

packages:
	@.ci/packages
