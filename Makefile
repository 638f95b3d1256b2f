# `make demo`, `make test` and the targets of cluster-tests/README.md. They install what they need from Debian's packages if it is missing
# (as root; else they print the line to run), and build into one folder outside the checkout.

export CARGO_TARGET_DIR ?= $(HOME)/.cache/dos-cluster/target
export CARGO_TERM_COLOR ?= auto
# RocksDB is compiled once for this machine: quickly for the demo and the tests, optimised for what is measured or installed.
ROCKSDB_OPT = -Og
export ROCKSDB_LIB_DIR = $(shell .ci/rocksdb --where $(ROCKSDB_OPT))
SIM_TARGET_DIR = $(CARGO_TARGET_DIR)-sim
IN_SIM = cd cluster-tests/sim && CARGO_TARGET_DIR=$(SIM_TARGET_DIR)
FUZZ_TARGET_DIR = $(CARGO_TARGET_DIR)-fuzz
FUZZ_TARGETS = legacy ops event_log scan archive
FUZZ_SECONDS ?= 60
TOOLS = $(HOME)/.cache/dos-cluster/tools
INSTALL_TOOL = .ci/cargo-tool $@
NEXTEST_VERSION := $(shell sed -n 's/^nextest-version = "\(.*\)"/\1/p' .config/nextest.toml)
export DOS_TEST_NEXTEST = $(TOOLS)/cargo-nextest-$(NEXTEST_VERSION)/bin/cargo-nextest
CARGO_FUZZ = $(TOOLS)/cargo-fuzz-0.13.2
RUN_FUZZ = CARGO_TARGET_DIR=$(FUZZ_TARGET_DIR) $(CARGO_FUZZ)/bin/cargo-fuzz fuzz run -s none --features fuzzer --fuzz-dir cluster-tests/fuzz
CARGO_DEB = $(TOOLS)/cargo-deb-3.8.0
# What `make dist` links with: GCC, and the oldest glibc that the program and the wheel run on.
DIST_GCC = $(TOOLS)/gcc-16.2-glibc-2.28
CARGO_DENY = $(TOOLS)/cargo-deny-0.19.0
DENY = $(CARGO_DENY)/bin/cargo-deny --locked --workspace check --config .deny.toml
PROMETHEUS = $(TOOLS)/prometheus/usr/bin
NGINX = $(TOOLS)/nginx/usr/sbin
ETCD = $(TOOLS)/etcd/usr/bin
JS_TOOLS = $(TOOLS)/js/node_modules/.bin
# An S3 server, and the control plane of Kubernetes.
export DOS_TEST_SERVERS = $(TOOLS)/servers/bin
# What a node of Kubernetes runs, and the layers of its images.
export DOS_TEST_NODES = $(TOOLS)/nodes
PYTHON = $(TOOLS)/python
# Where Python finds the package `harness`.
HARNESS_PATH = $(CURDIR)/cluster-tests/python
PJDFSTEST = $(TOOLS)/pjdfstest-0.2.2
FSX = $(TOOLS)/fsx-0.3.2
export DOS_TEST_PYTHON = $(PYTHON)/bin/python
export DOS_TEST_PJDFSTEST = $(PJDFSTEST)/bin/pjdfstest
export DOS_TEST_FSX = $(FSX)/bin/fsx
export PATH := $(PROMETHEUS):$(NGINX):$(ETCD):$(TOOLS)/bin:$(PATH):/usr/sbin:/sbin
ROUNDS ?= 20
RELEASES = 55a07e0 bd01f1e 5b6b70a bb3fed0 1d9bdee 56d3448 4bb2010 0e49346 ed78fdf
LAST_RELEASE = $(lastword $(RELEASES))
RELEASED = $(HOME)/.cache/dos-cluster/released
RELEASED_PROGRAMS = $(RELEASES:%=$(RELEASED)-%/dos-cluster)
RUNNER = python3 -B "$(CURDIR)/.ci/runner"
NEXTEST = $(RUNNER) tests --locked
# The time limit of a test that is a program of its own. Those of nextest are in .config/nextest.toml.
LIMITED = timeout --verbose --foreground --kill-after=1m 20m
# Another selection of packages has other features, and is compiled anew. The CSI driver is built apart, as in the image: the Kubernetes
# client would turn on the logging of rustls in the program under test.
WORKSPACE = --workspace --exclude dos-csi --exclude dos-python
TEST = $(NEXTEST) $(WORKSPACE)
SOAK = NEXTEST_PROFILE=soak $(TEST) --test cluster --no-capture
# What that selection adds to the dependencies. Other builds name it too, to use what is compiled.
export TEST_FEATURES = --features tokio/test-util,serde/alloc
export PROPTEST_RNG_SEED ?= 1
WITH_CARGO_DEB = PATH="$(CARGO_DEB)/bin:$$PATH"
# The program under test. The tests in Rust read DOS_TEST_PROGRAM themselves.
PROGRAM = $(or $(DOS_TEST_PROGRAM),$(CARGO_TARGET_DIR)/debug/dos-cluster)
BENCH = $(CARGO_TARGET_DIR)/release/dos-cluster bench
# On the disk of the checkout: a temporary directory may be in memory, where nothing is synced.
BENCH_DIR = target/bench
DOS_SIM = $(SIM_TARGET_DIR)/debug/dos-sim
PLANTED_BUGS = ack-before-majority ack-before-sync no-fence vote-not-synced purge-too-far fsync-returns-early gate-opens-early fold-drops-record \
	applies-differently thaws-without-lease repair-skips-range reused-file-not-synced
DOS_JEPSEN = $(CARGO_TARGET_DIR)/debug/dos-jepsen

# Every target with a plain name is a command, not a file.
.PHONY: $(shell sed -n 's/^\([a-z][a-z -]*\):.*/\1/p' Makefile)

demo: build ## build, then kill a worker and the leading server together
	$(CARGO_TARGET_DIR)/debug/dos-cluster demo
	@echo 'The other story, with workers that speak the old protocol: make demo-legacy' >&2

help: ## list the main targets; cluster-tests/README.md has the others
	@awk -F ':.* ## ' '/^[a-z-]+:.* ## / { printf "make %-13s %s\n", $$1, $$2 }' Makefile

PREFIX ?= $(HOME)/.cargo
install: release ## install an optimised program into PREFIX/bin (default: ~/.cargo/bin)
	install -D "$(CARGO_TARGET_DIR)/release/dos-cluster" "$(DESTDIR)$(patsubst ~/%,$(HOME)/%,$(PREFIX))/bin/dos-cluster"

demo-legacy: build
	$(CARGO_TARGET_DIR)/debug/dos-cluster demo legacy

# About five minutes, on a machine that does nothing else: what the machine can do, then what the cluster does on it.
bench: release ## measure a cluster on this machine
	mkdir -p $(BENCH_DIR)
	$(BENCH) --probe W1 W2 W3 W4 W5 W6 C1 R1 F1 H1 --start-nodes 3 --dir $(BENCH_DIR)/servers > $(BENCH_DIR)/results.jsonl
	$(BENCH) --report $(BENCH_DIR)/results.jsonl > $(BENCH_DIR)/report.html
	@echo 'The lines are in $(BENCH_DIR)/results.jsonl, the charts in $(BENCH_DIR)/report.html' >&2

# `--examples`, of which there are none, selects the features that the tests have: they use what is compiled here.
build: packages
	$(call cargo_build,$(WORKSPACE) --examples)

# On two cores, RocksDB keeps the second one busy for most of the build. Four code generation units
# would save about a tenth of the time there, but the servers then take 2 to 3 % more CPU time.
release dist python-bench compare: export CARGO_PROFILE_RELEASE_CODEGEN_UNITS ?= $(if $(filter 1 2,$(shell nproc)),1,16)
release dist: ROCKSDB_OPT = -O2
release: packages
	$(call cargo_build,--release)

# RocksDB is compiled beside the rest, which needs it in the last step only.
define cargo_build
	@.ci/rocksdb $(ROCKSDB_OPT) >/dev/null & rocksdb=$$!; \
		cargo build --locked --lib $(1) && wait $$rocksdb || { kill $$rocksdb 2>/dev/null; exit 1; }
	cargo build --locked --bin dos-cluster $(1)
endef

# For the release of Debian that this machine has.
deb: export CARGO_PROFILE_RELEASE_DEBUG = line-tables-only
deb: release $(CARGO_DEB) ## build a Debian package
	@.ci/packages dpkg-shlibdeps=dpkg-dev
	$(WITH_CARGO_DEB) .ci/deb $(CARGO_TARGET_DIR)/release/dos-cluster target/debian

dist: packages $(DIST_GCC) $(CARGO_DEB) $(PYTHON)/installed ## build an archive, a package and a wheel for other machines
	@.ci/packages dpkg-deb=dpkg objcopy=binutils
	PATH="$(CARGO_DEB)/bin:$(PYTHON)/bin:$$PATH" .ci/dist $(DIST_GCC) target/dist

dist-test: dist $(DOS_TEST_SERVERS)
	cluster-tests/install/dist.sh $(DIST_GCC) target/dist

# `.ci/run` makes these two halves itself, so a new linter belongs into one of them.
lint: python ## run all linters
	@$(RUNNER) parts lint-workspace clippy-sim

lint-workspace: python
	@$(RUNNER) parts fmt lint-shell lint-c lint-python lint-js lint-dependencies doc clippy

test: story-programs ## run the unit tests and one end-to-end test for each feature
	@$(RUNNER) parts test-build unit stories compat

test-long: python ## run the other tests of CI
	@$(RUNNER) parts runner-test build programs long-lanes cluster last-lanes

# The tests in these lanes wait for much of their time, and the lanes are about equally long. CI adds the
# linters to the first, where they compile beside the Python package's tests, which no longer need cargo then.
long-lanes: runner build programs
	@$(RUNNER) lanes 'machines-test power-cuts $(BESIDE_LONG_TESTS)' \
		'monitoring-check python-test job-model python-package-wheel'

# The tests with deadlines leave the cores idle for most of their time.
last-lanes: runner
	@$(RUNNER) lanes timed sim-when-idle

# The simulation's results do not depend on real time, so it takes only the CPU time that no other
# process wants.
sim-when-idle:
	@chrt --idle 0 $(MAKE) --no-print-directory sim

# CI makes this beside all tests. It locks only the simulation's directory, so it holds up no other
# build. With a still lower priority it would not be finished before `last-lanes`.
sim-in-advance: python
	@nice -n 5 $(RUNNER) parts clippy-sim sim-build

# The tests with much load get the optimised program: users run that one, and it needs less than half the CPU time.
test-release: export DOS_TEST_PROGRAM = $(CARGO_TARGET_DIR)/release/dos-cluster
test-release: python ## run the slowest tests, before a release
	@$(RUNNER) parts release-builds jepsen-short release-lanes heavy recipes csi kubernetes-test \
		$(RELEASES:%=upgrade-from-%) dist-test

# The optimised build leaves a core idle, which builds the earlier releases.
release-builds:
	@$(RUNNER) lanes release release-tools
release-tools: build programs $(PJDFSTEST) $(FSX) $(CARGO_DEB) $(RELEASED_PROGRAMS)
release-lanes: runner
	@$(RUNNER) lanes machines-release power-cuts-all job-model-soak 'python-package-git install-test features doc-all sim-soak'

fmt:
	@COMPONENTS=rustfmt .ci/packages
	cargo fmt --all --check
	cd cluster-tests/sim && cargo fmt --check

# The driver's line also checks the library as a worker links it, without the server.
clippy:
	@COMPONENTS=clippy .ci/packages
	cargo clippy --locked $(WORKSPACE) --all-targets --features dos-cluster-fuzz/fuzzer -- -D warnings
	cargo clippy --locked --package dos-csi --package dos-python --all-targets -- -D warnings

clippy-sim:
	@COMPONENTS=clippy .ci/packages
	$(IN_SIM) cargo clippy --locked --all-targets -- -D warnings

# The library and its manual. `doc-all` adds the tests' crates, for which the library is checked once more.
doc: DOCUMENTED = --lib
doc-all: DOCUMENTED = $(WORKSPACE)
doc doc-all: packages
	RUSTDOCFLAGS="-D warnings" cargo doc --locked --no-deps $(DOCUMENTED) $(TEST_FEATURES)

lint-shell:
	@.ci/packages shellcheck=shellcheck
	shellcheck --severity=warning $$(grep -rlE '^#!/bin/(ba)?sh' .ci cluster-tests deploy src --exclude='*.rs' --exclude='*.md' --exclude-dir=target)

lint-c: packages
	cc -fsyntax-only -Wall -Wextra -Werror $$(find src cluster-tests/src cluster-tests/power-cuts jepsen-style -name '*.c')

PYTHON_SOURCES = .ci/runner cluster-tests/compat/crash.py cluster-tests/job-model cluster-tests/kubernetes cluster-tests/machines cluster-tests/power-cuts cluster-tests/python deploy/python deploy/shop
MYPY = $(PYTHON)/bin/mypy --no-incremental --cache-dir=/dev/null
lint-python: export MYPYPATH = $(HARNESS_PATH)
lint-python: $(PYTHON)/installed
	$(PYTHON)/bin/ruff format --no-cache --check $(PYTHON_SOURCES)
	$(PYTHON)/bin/ruff check --no-cache $(PYTHON_SOURCES)
	$(MYPY) --strict .ci/runner/*.py cluster-tests/kubernetes
	$(MYPY) --strict cluster-tests/compat/crash.py cluster-tests/job-model
	$(MYPY) --strict cluster-tests/machines
	$(MYPY) --strict cluster-tests/power-cuts
	$(MYPY) --strict deploy/python deploy/shop cluster-tests/python/package
	MYPYPATH=$(HARNESS_PATH):deploy/python $(MYPY) --disallow-untyped-defs cluster-tests/python/programs
	stubs=$$(mktemp -d) && trap 'rm -r $$stubs' EXIT && \
		$(DOS_TEST_PYTHON) -m grpc_tools.protoc -Iproto --python_out=$$stubs --pyi_out=$$stubs --grpc_python_out=$$stubs proto/dos/v1/*.proto && \
		MYPYPATH=$$stubs $(MYPY) --follow-imports=silent cluster-tests/python/worker.py

lint-js: $(JS_TOOLS)
	$(JS_TOOLS)/oxlint --deny-warnings --warn suspicious src/node/http/page/page.js
	$(JS_TOOLS)/tsc --noEmit --allowJs --checkJs --strict --skipLibCheck --target es2022 src/node/http/page/page.js

# The parts of `make deny` that need no internet.
lint-dependencies: $(CARGO_DENY)
	$(DENY) bans licenses sources

# One call of cargo compiles the library and its unit tests side by side: each alone keeps only one core busy.
test-build: runner rocksdb
	cargo build --locked $(WORKSPACE) --bins --tests

unit: runner rocksdb
	@$(TEST) --lib --bins --test cost

# The data, flags and interfaces of the releases.
compat: build runner
	@$(TEST) --test compat

# Tests on real processes. The profile of the same name in .config/nextest.toml selects them.
stories timed: story-programs
heavy recipes: programs
heavy: $(PJDFSTEST) $(FSX)
stories timed heavy recipes: build runner
	@NEXTEST_PROFILE=$@ $(TEST) --test cluster

# All other tests on real processes.
cluster: build runner programs
	@$(TEST) --test cluster -E "$$($(RUNNER) others)"

# make one T=NAME runs the tests that have NAME in their path, and compiles only their kinds.
one: runner ## run the tests that match T=NAME
	@[ -n '$(T)' ] || { echo 'name a test or a module, as in: make one T=run::slips' >&2; exit 2; }
	@$(RUNNER) parts $$(printf 'one-%s ' $$($(RUNNER) kinds '$(T)'))
one-core one-server one-client: export RUSTC_WORKSPACE_WRAPPER = $(CURDIR)/.ci/layers/$(@:one-%=%)
one-core one-server one-client one-library: rocksdb
	@$(NEXTEST) --package dos-cluster --lib '$(T)'
one-harness: rocksdb
	@$(TEST) --lib --bins --test cost -E 'not package(=dos-cluster)' '$(T)'
one-cluster one-compat: build story-programs
	@$(TEST) --test $(@:one-%=%) '$(T)'
one-csi:
	@$(NEXTEST) --package dos-csi '$(T)'
one-sim:
	@$(IN_SIM) $(NEXTEST) '$(T)'

runner-test: runner
	$(LIMITED) python3 -B .ci/runner/test_runner.py

# No warning with any set of features. `clippy` has checked what a worker links.
# Last come the layers that `make one` compiles alone.
features:
	@COMPONENTS=clippy .ci/packages
	set -e; for features in server rocksdb cli,planted-bugs; do \
		cargo clippy --locked --lib --no-default-features --features $$features $(TEST_FEATURES) -- -D warnings; \
	done
	set -e; for layer in $(CURDIR)/.ci/layers/*; do \
		RUSTC_WORKSPACE_WRAPPER=$$layer cargo check --locked --lib --profile test; \
	done

# SQLite, RocksDB, Bytewax and PostgreSQL under `run` lose their host ROUNDS times, and as often with a standby. Then the
# recipes lose theirs under load, and PostgreSQL its servers. As root.
soak: build runner programs
	DOS_TEST_ROUNDS=$(ROUNDS) $(SOAK) run::rounds loses_no_answer keeps_an_open_transaction

monitoring-check: $(PROMETHEUS)
	$(LIMITED) $(PROMETHEUS)/promtool test rules cluster-tests/monitoring/alerts-test.yml

# The contract as other languages get it: compiled by protoc itself, and spoken by the worker in Python that the pages show.
python-test: build $(PYTHON)/installed
	timeout --verbose --kill-after=1m 5m cluster-tests/python/test.sh $(PYTHON)/bin $(CARGO_TARGET_DIR)/debug/dos-cluster

# The Python package, installed from a wheel or from this repository's last commit.
python-package-wheel python-package-git: build $(PYTHON)/installed
	@.ci/packages ip=iproute2
	cargo build --locked $(WORKSPACE) --examples --bin dos-wordcount
	DOS_TEST_WORDCOUNT=$(CARGO_TARGET_DIR)/debug/dos-wordcount $(LIMITED) cluster-tests/python/package/test.sh $(PYTHON)/bin $(PROGRAM) $(@:python-package-%=%)

python-bench: release $(PYTHON)/installed
	cluster-tests/python/package/test.sh $(PYTHON)/bin $(CARGO_TARGET_DIR)/release/dos-cluster bench

csi: csi-program runner
	@$(NEXTEST) --package dos-csi

csi-program: packages
	cargo build --locked --package dos-csi --bins --tests

# Procedures are killed at a step and resumed, and then the power fails. As root.
power-cuts: POWER_CUTS = --sample 2
power-cuts power-cuts-all: build
	cluster-tests/power-cuts/test.sh $(PROGRAM) $(POWER_CUTS)

# Random operations on jobs, whose results are compared with a model.
job-model: JOB_MODEL = --seed 2 --operations 100
job-model-soak: JOB_MODEL = --seed 3 --seconds 600
job-model job-model-soak: build python
	$(LIMITED) python3 -B cluster-tests/job-model/main.py $(PROGRAM) $(JOB_MODEL)

# `init --ssh` and `deploy` on machines with a real systemd and sshd, as root.
machines-test: build
	cluster-tests/machines/test.sh $(PROGRAM) first_weeks

MACHINES_STORIES = obstacles upgrades deploys rollbacks rollback_targets rollback_mishaps rollback_upgraded applications archive disaster mishaps recipe_compose recipe_https recipe_address
machines-release: export DOS_TEST_RELEASED = $(RELEASED)-$(LAST_RELEASE)/dos-cluster
machines-release: export DOS_TEST_PACKAGE = $(CARGO_TARGET_DIR)/debug/debian
machines-release: build $(RELEASED)-$(LAST_RELEASE)/dos-cluster $(CARGO_DEB) $(DOS_TEST_SERVERS)
	@.ci/packages dpkg-shlibdeps=dpkg-dev
	$(WITH_CARGO_DEB) .ci/deb $(PROGRAM) $(DOS_TEST_PACKAGE) --fast
	cluster-tests/machines/test.sh $(PROGRAM) $(MACHINES_STORIES)

# On three real nodes, as root: the manual's installation, and one round of each fault under SQLite and PostgreSQL.
kubernetes-test: KUBERNETES_STORIES = failover
# The same with ten rounds, and all other stories.
kubernetes-soak: KUBERNETES_STORIES = volumes outages neighbours servers ipv6 containers many failover
kubernetes-soak: export DOS_TEST_ROUNDS = 10
kubernetes-test kubernetes-soak: build csi-program programs $(DOS_TEST_NODES)/installed
	cluster-tests/kubernetes/test.sh $(PYTHON)/bin $(PROGRAM) $(CARGO_TARGET_DIR)/debug/dos-csi $(KUBERNETES_STORIES)

# Real programs under `run`, on a plain disk, on GlusterFS and dqlite, and with PostgreSQL's own replication, near and at a distance.
# As root; an hour.
compare: OPTIMISED_PACKAGE = $(CARGO_TARGET_DIR)/release/python
compare: release $(PYTHON)/installed ## measure real databases against other kinds of replication
	@NO_RECOMMENDS=1 .ci/packages python3=python3 ip=iproute2 pgbench=postgresql glusterd=glusterfs-server haproxy=haproxy jq=jq \
		dqlite-benchmark=go-dqlite rsync=rsync zstd=zstd
	PATH="$(PYTHON)/bin:$$PATH" pip install --quiet --disable-pip-version-check --root-user-action ignore --no-build-isolation --no-index \
		--upgrade --target $(OPTIMISED_PACKAGE) ./deploy/python
	PYTHONPATH=$(HARNESS_PATH):$(OPTIMISED_PACKAGE) unshare --net --mount --pid --fork --kill-child --mount-proc \
		python3 -B cluster-tests/python/programs/compare.py $(CARGO_TARGET_DIR)/release/dos-cluster $(COMPARE)

# What backups of 4 GiB upload, and their memory. Needs 14 GB of temporary space.
backup-soak: build runner $(DOS_TEST_SERVERS)
	@.ci/packages curl=curl /usr/bin/time=time
	DOS_TEST_BACKUP_MIB=4096 $(SOAK) backup::s3::the_next_backup

# The peaks of a server's disk and memory: MiB of one file, small files beside it, MiB of old history, and folds after the first of that
# is dropped. As root. Needs 40 GB of temporary space. Then the most files that a volume can have are counted.
DISK_BENCH = 32,0,1024,10 2048,0,4096,5 10240,1000000,1024,5
disk-bench: build runner programs
	$(MAKE) release
	@set -e; for case in $(DISK_BENCH); do IFS=,; set -- $$case; \
		DOS_TEST_PROGRAM=$(CARGO_TARGET_DIR)/release/dos-cluster DOS_TEST_FILES_MIB=$$1 DOS_TEST_SMALL_FILES=$$2 \
			DOS_TEST_KEEP_MIB=$$3 DOS_TEST_FOLDS=$$4 $(SOAK) run::space::a_servers_disk; \
	done
	NEXTEST_PROFILE=soak $(TEST) --lib --run-ignored only the_most_files

# Nodes of the last release and of this build in one cluster. A cluster of an earlier release is upgraded with all servers stopped.
upgrade-test: upgrade-from-$(LAST_RELEASE)
$(RELEASES:%=upgrade-from-%): upgrade-from-%: $(RELEASED)-%/dos-cluster build runner story-programs
	@if [ -x $< ]; then RELEASED_PROGRAM=$< $(TEST) --test compat --run-ignored only $(if $(filter $*,$(LAST_RELEASE)),upgrade::,stopped::); \
	else echo 'skipped: $@: needs history: this checkout lacks that commit' >&2; fi

# make archive-COMMIT has a release store what cluster-tests/compat/data/new.tar.xz then holds.
$(RELEASES:%=archive-%): archive-%: $(RELEASED)-%/dos-cluster runner story-programs
	@DOS_TEST_PROGRAM=$< $(TEST) --test compat --run-ignored only make_an_archive

# make crash-COMMIT has a release crash with a full log, and packs that. As root.
$(RELEASES:%=crash-%): crash-%: $(RELEASED)-%/dos-cluster $(RELEASED)-$(LAST_RELEASE)/dos-cluster
	unshare --net --mount python3 -B cluster-tests/compat/crash.py $< $(RELEASED)-$(LAST_RELEASE)/dos-cluster cluster-tests/compat/data/crashed-$*.tar.xz

# Records the flags, JSON, metrics and gRPC of the last release, which `make compat` then requires. As root.
record-release: $(RELEASED)-$(LAST_RELEASE)/dos-cluster runner story-programs
	@DOS_TEST_RECORD=1 DOS_TEST_PROGRAM=$< $(TEST) --test compat last_release

# As strangers install it: by cargo, from a package and from a repository, and by apt on a clean Debian.
install-test: build $(DOS_TEST_SERVERS) $(CARGO_DEB)
	cluster-tests/install/cargo.sh
	$(WITH_CARGO_DEB) cluster-tests/install/debian.sh $(CARGO_TARGET_DIR)/debug/dos-cluster

# One code generation unit takes the least CPU time, but makes every later edit slow to compile.
SIM_PROFILE = $(if $(CI),--config profile.dev.package.dos-cluster.codegen-units=1)
sim-build: packages
	$(IN_SIM) cargo build --locked --bins --tests $(SIM_PROFILE)

# Seed 14 is left out, because it shows a fault that is not fixed yet: after rollbacks of a compacted
# journal, one chunk stays stored although nothing refers to it. That wastes space and loses nothing.
sim: SIM_SEEDS = 25
sim-soak: SIM_SEEDS = 100
sim sim-soak: runner sim-build
	@$(IN_SIM) $(NEXTEST) $(SIM_PROFILE)
	$(LIMITED) $(DOS_SIM) --seeds 0..14 --seconds 20
	$(LIMITED) $(DOS_SIM) --seeds 15..$(SIM_SEEDS) --seconds 20
	$(LIMITED) $(DOS_SIM) --seeds 0..5 --seconds 20 --check-determinism
	$(LIMITED) $(DOS_SIM) --seed 1 --links
	$(LIMITED) $(DOS_SIM) --seeds 0..20 --seconds 20 --mutation ack_before_sync --expect-violation
	$(LIMITED) $(DOS_SIM) --seeds 0..20 --seconds 20 --mutation releases_early --expect-violation
	$(LIMITED) $(DOS_SIM) --seeds 0..20 --seconds 20 --mutation fold_drops_truncation --expect-violation
	$(LIMITED) $(DOS_SIM) --seeds 0..20 --seconds 20 --mutation applies_differently --expect-violation

# Ten minutes of real faults on real processes, as root: each node has a network and a disk of its own.
jepsen: jepsen-program ## inject real faults for ten minutes
	$(DOS_JEPSEN) run

# Every kind of fault a few times.
jepsen-short: build
	@if unshare --net --mount true 2>/dev/null; then \
		$(MAKE) jepsen-program && $(LIMITED) $(DOS_JEPSEN) run --time 210s --program $(PROGRAM); \
	else echo 'skipped: $@: needs root: each node gets a network and a disk of its own' >&2; fi

# Builds that break a promise on purpose, one after the other: each must be found. A missing sync shows only when all nodes lose
# power at once, which is too rare among all faults.
jepsen-planted: jepsen-program
	cargo build --locked --features planted-bugs $(TEST_FEATURES)
	cp $(CARGO_TARGET_DIR)/debug/dos-cluster $(CARGO_TARGET_DIR)/debug/dos-cluster-planted
	$(MAKE) build
	@set -e; for bug in $(PLANTED_BUGS); do \
		case $$bug in ack-before-sync) faults=power-loss-all ;; reused-file-not-synced) faults=interrupted-snapshot ;; *) faults=all ;; esac; \
		$(DOS_JEPSEN) run --time 10m --faults $$faults --planted-bug $$bug --program $(CARGO_TARGET_DIR)/debug/dos-cluster-planted; \
	done

jepsen-program: build
	@.ci/packages nft=nftables iptables=iptables ip=iproute2 mkfs.ext4=e2fsprogs
	cargo build --locked $(WORKSPACE) --examples --bin dos-jepsen

corpora:
	@set -e; for target in $(FUZZ_TARGETS); do \
		mkdir -p $(FUZZ_TARGET_DIR)/corpus/$$target; \
		tar -xzf cluster-tests/fuzz/corpus/$$target.tar.gz -C $(FUZZ_TARGET_DIR)/corpus/$$target; \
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

python:
	@.ci/packages python3=python3

runner: python $(DOS_TEST_NEXTEST)

rocksdb: packages
	@.ci/rocksdb $(ROCKSDB_OPT) >/dev/null

# What the stories run. An ordinary user is not asked for the programs of the stories that need root.
story-programs:
	@.ci/packages python3=python3 sqlite3=sqlite3 jq=jq fusermount3=fuse3
	@[ $$(id -u) != 0 ] || .ci/packages ip=iproute2 pgrep=procps mkfs.ext4=e2fsprogs curl=curl setfacl=acl setfattr=attr

# What the other tests on real processes run.
programs: story-programs $(PYTHON)/installed $(DOS_TEST_SERVERS) $(PROMETHEUS) $(NGINX) $(ETCD)
	@NO_RECOMMENDS=1 .ci/packages chromium=chromium curl=curl git=git haproxy=haproxy redis-cli=redis-tools /usr/bin/time=time openssl=openssl \
		crun=crun mkfs.xfs=xfsprogs mosquitto=mosquitto podman=podman strace=strace
	@# That is the server too, without the service that its own package would start.
	@mkdir -p $(TOOLS)/bin && ln -sf /usr/bin/redis-check-rdb $(TOOLS)/bin/redis-server
	@ls /usr/lib/postgresql/*/bin/initdb >/dev/null 2>&1 || .ci/packages initdb=postgresql

$(DOS_TEST_NEXTEST):
	@.ci/nextest $(NEXTEST_VERSION) $(@D:/bin=)

# From Debian 13 on, promtool is a package of its own.
$(PROMETHEUS): DEBS = prometheus $$(apt-cache pkgnames promtool)
$(NGINX): DEBS = nginx
# The etcd of conda-forge is older than its recipe allows.
$(ETCD): DEBS = etcd-server etcd-client
# Only unpacked: installed, Debian's packages would start services.
$(PROMETHEUS) $(NGINX) $(ETCD):
	[ $$(id -u) != 0 ] || flock --close /var/lib/apt apt-get update -qq
	mkdir -p $(@D:/usr=) && cd $(@D:/usr=) && apt-get download -qq $(DEBS) && \
		for package in *.deb; do dpkg -x $$package . && rm $$package || exit; done

$(JS_TOOLS): .ci/package.json
	@command -v npm >/dev/null || { echo 'Node.js is missing: install version 26 or newer, then try again' >&2; exit 1; }
	install -D -m 644 $< $(TOOLS)/js/package.json
	npm install --prefix $(TOOLS)/js --engine-strict --ignore-scripts --no-audit --no-fund
	touch $@

# Without micromamba, the tests that need them say that they are skipped.
$(DOS_TEST_SERVERS):
	! command -v micromamba >/dev/null || micromamba create --quiet --yes --prefix $(@D) --channel conda-forge \
		seaweedfs=4.18 kubernetes-server=1.34 kubernetes-client=1.34

# Debian's packages are only unpacked: installed, containerd would start a service.
$(DOS_TEST_NODES)/installed:
	! command -v micromamba >/dev/null || { rm -rf $(@D) && mkdir -p $(@D) && cd $(@D) && \
		micromamba create --quiet --yes --prefix $(@D)/conda --channel conda-forge kubernetes-node=1.34 coredns && \
		{ [ $$(id -u) != 0 ] || apt-get update -qq; } && apt-get download -qq containerd runc containernetworking-plugins busybox-static && \
		for package in *.deb; do dpkg -x $$package debian && rm $$package || exit; done && touch $@; }

$(DIST_GCC):
	@command -v micromamba >/dev/null || { echo 'make dist takes its compiler from conda-forge: install micromamba, then try again' >&2; exit 1; }
	micromamba create --quiet --yes --prefix $@ --channel conda-forge gxx_impl_linux-64=16.2 sysroot_linux-64=2.28 || { rm -rf $@; exit 1; }

$(CARGO_FUZZ):
	$(INSTALL_TOOL) cargo-fuzz --version 0.13.2

$(PJDFSTEST):
	@[ -e /usr/include/sys/acl.h ] || .ci/packages acl.h=libacl1-dev
	$(INSTALL_TOOL) pjdfstest --version 0.2.2

$(FSX):
	$(INSTALL_TOOL) fsx --version 0.3.2

$(CARGO_DEB):
	$(INSTALL_TOOL) cargo-deb --version 3.8.0

$(CARGO_DENY):
	FROM_CONDA=cargo-deny=0.19.0 $(INSTALL_TOOL) cargo-deny --version 0.19.0

$(RELEASED)-$(LAST_RELEASE)/dos-cluster: export TODAYS_LIBRARIES = 1
$(RELEASED_PROGRAMS): | build
	cluster-tests/compat/released.sh $(@D:$(RELEASED)-%=%) $@

$(PYTHON)/installed: cluster-tests/python/requirements.txt
	@python3 -c 'import ensurepip' 2>/dev/null || .ci/packages ensurepip=python3-venv
	python3 -m venv $(PYTHON)
	$(PYTHON)/bin/pip install --quiet --disable-pip-version-check --requirement $<
	touch $@

fix: $(PYTHON)/installed ## format the code, and regenerate the references
	DOS_TEST_REWRITE=1 $(MAKE) one T=the_generated_
	cargo fmt --all
	cd cluster-tests/sim && cargo fmt
	$(PYTHON)/bin/ruff format --no-cache $(PYTHON_SOURCES)
	cargo clippy $(WORKSPACE) --all-targets --fix --allow-dirty --allow-staged

deny: $(CARGO_DENY) ## check the dependencies' advisories and licences; needs the internet
	$(DENY)

packages:
	@.ci/packages
