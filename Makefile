# `make demo`, `make test`, `make test-long` and `make bench`. They install what they need from Debian's packages if it is missing
# (as root; else they print the line to run), and build into one folder outside the checkout.

export CARGO_TARGET_DIR ?= $(HOME)/.cache/dos-cluster/target
export CARGO_TERM_COLOR ?= auto
# RocksDB is compiled once for this machine: quickly for the demo and the tests, optimised for what is measured or installed.
ROCKSDB_OPT = -Og
export ROCKSDB_LIB_DIR = $(shell .ci/rocksdb --where $(ROCKSDB_OPT))
SIM_TARGET_DIR = $(CARGO_TARGET_DIR)-sim
IN_SIM = cd cluster-tests/sim && CARGO_TARGET_DIR=$(SIM_TARGET_DIR)
FUZZ_TARGET_DIR = $(CARGO_TARGET_DIR)-fuzz
FUZZ_TARGETS = legacy ops event_log scan
FUZZ_SECONDS ?= 60
TOOLS = $(HOME)/.cache/dos-cluster/tools
# Unoptimised, whatever its manifest says: a tool runs for a minute at most, and is compiled for minutes.
INSTALL_TOOL = env -u CARGO_TARGET_DIR CARGO_INCREMENTAL=0 cargo install --locked --debug --root $@ \
	--config profile.dev.debug=false --config 'profile.dev.package."*".opt-level=0'
CARGO_FUZZ = $(TOOLS)/cargo-fuzz-0.13.1
RUN_FUZZ = CARGO_TARGET_DIR=$(FUZZ_TARGET_DIR) $(CARGO_FUZZ)/bin/cargo-fuzz fuzz run -s none --fuzz-dir cluster-tests/fuzz
CARGO_DEB = $(TOOLS)/cargo-deb-3.8.0
PROMETHEUS = $(TOOLS)/prometheus/usr/bin
JS_TOOLS = $(TOOLS)/js/node_modules/.bin
# An S3 server, etcd, and the control plane of Kubernetes.
export DOS_TEST_SERVERS = $(TOOLS)/servers/bin
# What a node of Kubernetes runs, and the layers of its images.
export DOS_TEST_NODES = $(TOOLS)/nodes
CSI_TARGET_DIR = $(CARGO_TARGET_DIR)-csi
IN_CSI = cd deploy/kubernetes/csi && CARGO_TARGET_DIR=$(CSI_TARGET_DIR)
PYTHON = $(TOOLS)/python
PJDFSTEST = $(TOOLS)/pjdfstest-0.2.2
FSX = $(TOOLS)/fsx-0.3.2
# For the tests of `run`.
RUN_PACKAGES = sqlite3=sqlite3 python3=python3 ip=iproute2 jq=jq pgrep=procps mkfs.ext4=e2fsprogs
ROUNDS ?= 20
SEMVER_CHECKS = $(TOOLS)/cargo-semver-checks-0.51.0
RELEASES = 55a07e0 bd01f1e 5b6b70a
RELEASED = $(HOME)/.cache/dos-cluster/released
RELEASED_PROGRAMS = $(RELEASES:%=$(RELEASED)-%/dos-cluster)
RELEASED_API := $(RELEASED)-$(lastword $(RELEASES))/api-$(word 2,$(shell rustc --version 2>/dev/null)).json
# Tests are always run for the whole workspace: another selection has other features, and is compiled anew.
TEST = cargo test --locked --workspace
# What that selection adds to the dependencies. Other builds name it too, to use what is compiled.
export TEST_FEATURES = --features tokio/test-util,serde/alloc
export PROPTEST_RNG_SEED ?= 1
STORIES = $(shell grep '^[a-z]' cluster-tests/stories.txt)
WITH_CARGO_DEB = PATH="$(CARGO_DEB)/bin:$$PATH"
BENCH = $(CARGO_TARGET_DIR)/release/dos-cluster bench
# On the disk of the checkout: a temporary directory may be in memory, where nothing is synced.
BENCH_DIR = target/bench
DOS_SIM = $(SIM_TARGET_DIR)/debug/dos-sim
PLANTED_BUGS = ack-before-majority ack-before-sync no-fence vote-not-synced purge-too-far fsync-returns-early gate-opens-early fold-drops-record
DOS_JEPSEN = $(CARGO_TARGET_DIR)/debug/dos-jepsen

.PHONY: demo demo-legacy bench build release deb test test-long tools cargo-tools fmt clippy unit one stories compat features doc cluster soak programs python-test \
	monitoring-check csi kubernetes-test kubernetes-soak compare backup-soak disk-bench api-check upgrade-test install-test sim-program sim jepsen jepsen-short jepsen-planted jepsen-program corpora fuzz-replay fuzz corpus fix deny packages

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

test: packages
	@.ci/parts fmt clippy unit stories compat

# The CSI driver, the tools and the simulation are compiled meanwhile, in the time that the tests on real processes spend waiting.
# The real faults come after that, because their verdict has deadlines.
test-long: packages
	@nice -n 19 $(MAKE) --keep-going csi cargo-tools sim-program >/dev/null 2>&1 & \
		.ci/parts features doc cluster monitoring-check python-test kubernetes-test tools api-check upgrade-test install-test sim fuzz-replay jepsen-short

# What is built once for a machine.
tools: build $(PYTHON)/installed $(RELEASED_PROGRAMS) $(RELEASED_API) cargo-tools
	rm -rf $(CARGO_TARGET_DIR)-released

# Waits for the same target in the background.
cargo-tools:
	@mkdir -p $(TOOLS) && flock $(TOOLS) $(MAKE) $(CARGO_DEB) $(SEMVER_CHECKS)

fmt:
	cargo fmt --all --check
	cd cluster-tests/sim && cargo fmt --check
	cd cluster-tests/fuzz && cargo fmt --check
	cd deploy/kubernetes/csi && cargo fmt --check

clippy: packages
	cargo clippy --locked --workspace --all-targets -- -D warnings

unit: build
	$(TEST) --quiet --lib --bins --test cost

# make one T=NAME runs the tests with that name, or of that module. Only the kind of test that has the name is compiled: unit tests
# need no program, and tests on real processes need no second build of the library.
ONE_OF = $(if $(T),$(shell grep -rlE '(fn|mod) $(lastword $(subst ::, ,$(T)))' cluster-tests/tests cluster-tests/compat/tests | \
	sed -E 's|.*/tests/([^/]*)/.*|\1|;q'))
one: $(if $(ONE_OF),build,packages)
	@[ -n '$(T)' ] || { echo 'name a test or a module, as in: make one T=run::slips' >&2; exit 2; }
	@.ci/rocksdb $(ROCKSDB_OPT) >/dev/null
	@$(ONE_TEST) --list | grep -q ': test$$' || { echo 'there is no test $(T)' >&2; exit 2; }
	$(ONE_TEST)
ONE_TEST = $(TEST) $(if $(ONE_OF),--test $(ONE_OF),--lib) -- '$(T)'

# A story on real processes for each feature.
stories: build
	@.ci/packages $(RUN_PACKAGES)
	@listed=$$($(TEST) --test cluster -- --list) && for story in $(STORIES); do \
		echo "$$listed" | grep -qx "$$story: test" || { echo "cluster-tests/stories.txt: there is no test $$story" >&2; exit 1; }; \
	done
	@$(TEST) --test cluster -- --exact $(STORIES)

# The data, flags and interfaces of the releases.
compat: build
	$(TEST) --test compat

# No warning with any set of features. First what a worker links, without the server and RocksDB, in a program of the first release.
features: build
	cargo clippy --locked -p dos-cluster-compat --lib -- -D warnings
	set -e; for features in server rocksdb cli,planted-bugs; do \
		cargo clippy --locked --lib --no-default-features --features $$features $(TEST_FEATURES) -- -D warnings; \
	done
	cargo test --locked --quiet --lib --no-default-features --features server $(TEST_FEATURES) storage::state # as the simulation has it

doc: packages
	RUSTDOCFLAGS="-D warnings" cargo doc --locked --no-deps --workspace $(TEST_FEATURES)

api-check: build $(SEMVER_CHECKS) $(RELEASED_API)
	cluster-tests/compat/api-check.sh $(SEMVER_CHECKS)/bin/cargo-semver-checks $(RELEASED_API)

# All other tests on real processes.
cluster one soak: export PATH := $(PROMETHEUS):$(TOOLS)/bin:$(PATH):/usr/sbin
cluster one: export DOS_TEST_PJDFSTEST = $(PJDFSTEST)/bin/pjdfstest
cluster one: export DOS_TEST_FSX = $(FSX)/bin/fsx
cluster one soak: export DOS_TEST_PYTHON = $(PYTHON)/bin/python
cluster: build $(DOS_TEST_SERVERS) programs $(PJDFSTEST) $(FSX) $(PROMETHEUS)
	@NO_RECOMMENDS=1 .ci/packages chromium=chromium
	@.ci/packages jq=jq /usr/bin/time=time curl=curl ip=iproute2 openssl=openssl
	@$(TEST) --no-fail-fast --test cluster --test timed -- --exact $(STORIES:%=--skip %)

# SQLite, RocksDB, Bytewax and PostgreSQL under `run` lose their host ROUNDS times, and as often with a standby. Then the
# recipes for SQLite, Redis and PostgreSQL lose theirs under load. As root.
soak: build programs
	DOS_TEST_ROUNDS=$(ROUNDS) $(TEST) --test cluster -- run::rounds loses_no_answer --nocapture

programs: $(PYTHON)/installed
	@.ci/packages $(RUN_PACKAGES) fusermount3=fuse3
	@NO_RECOMMENDS=1 .ci/packages curl=curl git=git haproxy=haproxy redis-cli=redis-tools
	@# That is the server too, without the service that its own package would start.
	@mkdir -p $(TOOLS)/bin && ln -sf /usr/bin/redis-check-rdb $(TOOLS)/bin/redis-server
	@ls /usr/lib/postgresql/*/bin/initdb >/dev/null 2>&1 || .ci/packages initdb=postgresql

# The alert rules, and the script of the status page.
monitoring-check: $(PROMETHEUS) $(JS_TOOLS)
	$(PROMETHEUS)/promtool test rules cluster-tests/monitoring/alerts-test.yml
	$(JS_TOOLS)/oxlint --deny-warnings --warn suspicious src/node/http/page/page.js
	$(JS_TOOLS)/tsc --noEmit --allowJs --checkJs --strict --skipLibCheck --target es2022 src/node/http/page/page.js

# The contract as other languages get it: compiled by protoc itself, and spoken by the worker in Python that the pages show.
python-test: build $(PYTHON)/installed
	cluster-tests/python/test.sh $(PYTHON)/bin $(CARGO_TARGET_DIR)/debug/dos-cluster

csi: packages
	$(IN_CSI) cargo build --locked
	$(IN_CSI) cargo clippy --locked --all-targets -- -D warnings
	$(IN_CSI) cargo test --locked --quiet

# On three real nodes, as root: the manual's installation, and one round of each fault under SQLite and PostgreSQL.
KUBERNETES_PROGRAM = $(CARGO_TARGET_DIR)/debug/dos-cluster
kubernetes-test: KUBERNETES_STORIES = failover
# The same with ten rounds, and all other stories.
kubernetes-soak: KUBERNETES_STORIES = volumes outages servers ipv6 containers many failover
kubernetes-soak: export DOS_TEST_ROUNDS = 10
kubernetes-test kubernetes-soak: build csi programs $(DOS_TEST_SERVERS) $(DOS_TEST_NODES)/installed
	cluster-tests/kubernetes/test.sh $(PYTHON)/bin $(KUBERNETES_PROGRAM) $(CSI_TARGET_DIR)/debug/dos-csi $(KUBERNETES_STORIES)

# Real programs under `run`, on a plain disk, on GlusterFS, and with PostgreSQL's own replication. As root; 35 minutes.
compare: release
	@NO_RECOMMENDS=1 .ci/packages python3=python3 ip=iproute2 pgbench=postgresql glusterd=glusterfs-server
	unshare --net --mount --pid --fork --kill-child --mount-proc \
		python3 cluster-tests/python/programs/compare.py $(CARGO_TARGET_DIR)/release/dos-cluster $(COMPARE)

# What backups of 4 GiB upload, and their memory. Needs 14 GB of temporary space.
backup-soak: build $(DOS_TEST_SERVERS)
	@.ci/packages curl=curl /usr/bin/time=time
	DOS_TEST_BACKUP_MIB=4096 $(TEST) --test cluster -- --nocapture backup::s3::the_next_backup

# The formula for a server's disk, at its peak: MiB of files, MiB of old history, and folds after the first of it is dropped. As root.
# Needs 65 GB of temporary space.
DISK_BENCH = 32,1024,10 2048,4608,0 10240,1024,0
disk-bench: build programs
	$(MAKE) release
	@set -e; for case in $(DISK_BENCH); do IFS=,; set -- $$case; \
		DOS_CLUSTER_BIN=$(CARGO_TARGET_DIR)/release/dos-cluster DOS_TEST_FILES_MIB=$$1 DOS_TEST_KEEP_MIB=$$2 DOS_TEST_FOLDS=$$3 \
			$(TEST) --quiet --test cluster -- --nocapture run::space::a_servers_disk; \
	done

# Nodes of each release and of this build in one cluster.
upgrade-test: build $(RELEASED_PROGRAMS)
	@set -e; for program in $(RELEASED_PROGRAMS); do \
		if [ -x $$program ]; then RELEASED_PROGRAM=$$program $(TEST) --test compat upgrade -- --ignored; \
		else echo 'skipped: upgrade-test, for this checkout has no history' >&2; fi; \
	done

# As strangers install it: by cargo, from a package and from a repository, and by apt on a clean Debian.
install-test: build $(DOS_TEST_SERVERS) $(CARGO_DEB)
	cluster-tests/install/cargo.sh
	$(WITH_CARGO_DEB) cluster-tests/install/debian.sh $(CARGO_TARGET_DIR)/debug/dos-cluster

sim-program: packages
	$(IN_SIM) cargo build --locked
	$(IN_SIM) cargo clippy --locked --all-targets -- -D warnings
	$(IN_SIM) cargo test --locked

sim: sim-program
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

# Builds that break a promise on purpose, one after the other: each must be found. A missing sync shows only when all nodes lose
# power at once, which is too rare among all faults.
jepsen-planted: jepsen-program
	cargo build --locked --features planted-bugs $(TEST_FEATURES)
	cp $(CARGO_TARGET_DIR)/debug/dos-cluster $(CARGO_TARGET_DIR)/debug/dos-cluster-planted
	$(MAKE) build
	@set -e; for bug in $(PLANTED_BUGS); do \
		case $$bug in ack-before-sync) faults=power-loss-all ;; *) faults=all ;; esac; \
		$(DOS_JEPSEN) run --time 10m --faults $$faults --planted-bug $$bug --program $(CARGO_TARGET_DIR)/debug/dos-cluster-planted; \
	done

jepsen-program: build
	@.ci/packages nft=nftables iptables=iptables ip=iproute2 mkfs.ext4=e2fsprogs
	cargo build --locked --workspace --examples --bin dos-jepsen

corpora:
	@set -e; for target in $(FUZZ_TARGETS); do \
		mkdir -p $(FUZZ_TARGET_DIR)/corpus/$$target; \
		tar -xzf cluster-tests/fuzz/corpus/$$target.tar.gz -C $(FUZZ_TARGET_DIR)/corpus/$$target; \
	done

# Each input that fuzzing has kept, once.
fuzz-replay: packages corpora
	cd cluster-tests/fuzz && cargo clippy --locked --lib -- -D warnings && cargo build --locked
	@set -e; for target in $(FUZZ_TARGETS); do \
		said=$$($(CARGO_TARGET_DIR)/debug/$$target $(FUZZ_TARGET_DIR)/corpus/$$target/* 2>&1) || { echo "$$said" | tail -n 30; exit 1; }; \
		echo "$$target: $$(echo "$$said" | grep -c ^Executed) inputs replayed"; \
	done

# Coverage counters without a sanitizer, which stable Rust has not. Begins with the corpus of the checkout; what is found is added
# to the copy outside, from which `make corpus` packs a new one.
fuzz: packages corpora $(CARGO_FUZZ)
	@set -e; for target in $(FUZZ_TARGETS); do \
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

# Only unpacked: installed, Debian's package would start a service. From Debian 13 on, promtool is a package of its own.
$(PROMETHEUS):
	[ $$(id -u) != 0 ] || apt-get update -qq
	mkdir -p $(TOOLS)/prometheus && cd $(TOOLS)/prometheus && apt-get download -qq prometheus $$(apt-cache pkgnames promtool) && \
		for package in *.deb; do dpkg -x $$package . && rm $$package || exit; done

$(JS_TOOLS):
	@NO_RECOMMENDS=1 .ci/packages npm=npm
	npm install --prefix $(TOOLS)/js --ignore-scripts --no-audit --no-fund oxlint@1.99.0 typescript@5.9.3

# Without micromamba, the tests that need them say that they are skipped.
$(DOS_TEST_SERVERS):
	! command -v micromamba >/dev/null || micromamba create --quiet --yes --prefix $(@D) --channel conda-forge \
		seaweedfs=4.18 kubernetes-server=1.34 kubernetes-client=1.34 etcd

# Debian's packages are only unpacked: installed, containerd would start a service.
$(DOS_TEST_NODES)/installed:
	! command -v micromamba >/dev/null || { rm -rf $(@D) && mkdir -p $(@D) && cd $(@D) && \
		micromamba create --quiet --yes --prefix $(@D)/conda --channel conda-forge kubernetes-node=1.34 coredns && \
		{ [ $$(id -u) != 0 ] || apt-get update -qq; } && apt-get download -qq containerd runc containernetworking-plugins busybox-static && \
		for package in *.deb; do dpkg -x $$package debian && rm $$package || exit; done && touch $@; }

$(CARGO_FUZZ):
	$(INSTALL_TOOL) cargo-fuzz --version 0.13.1

$(PJDFSTEST):
	@[ -e /usr/include/sys/acl.h ] || .ci/packages acl.h=libacl1-dev
	$(INSTALL_TOOL) pjdfstest --version 0.2.2

$(FSX):
	$(INSTALL_TOOL) fsx --version 0.3.2

$(CARGO_DEB):
	$(INSTALL_TOOL) cargo-deb --version 3.8.0

$(SEMVER_CHECKS):
	$(INSTALL_TOOL) cargo-semver-checks --version 0.51.0

$(RELEASED_PROGRAMS) $(RELEASED_API): | build
	cluster-tests/compat/released.sh $(@D:$(RELEASED)-%=%) $@

$(PYTHON)/installed: cluster-tests/python/requirements.txt
	@python3 -c 'import ensurepip' 2>/dev/null || .ci/packages ensurepip=python3-venv
	python3 -m venv $(PYTHON)
	$(PYTHON)/bin/pip install --quiet --disable-pip-version-check --requirement $<
	touch $@

fix: build
	DOS_TEST_REWRITE=1 $(TEST) --quiet --lib the_sample_configuration
	cargo fmt --all
	cd cluster-tests/sim && cargo fmt
	cd cluster-tests/fuzz && cargo fmt
	cd deploy/kubernetes/csi && cargo fmt
	cargo clippy --workspace --all-targets --fix --allow-dirty --allow-staged

deny:
	cargo deny --config .deny.toml check bans licenses sources

packages:
	@.ci/packages
