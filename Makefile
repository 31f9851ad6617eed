# Each target is one line that calls a script.
.PHONY: help build plugin release push licenses install lint vulncheck test test-all test-unit test-race test-kernel test-page test-e2e test-modes test-links test-stock test-machine test-engines test-kernels test-release test-upgrade soak nightly fuzz bench bench-scale demo demo-down lab clean

help: ## list the targets
	@sed -n 's/^\([a-z0-9-]*\):.*## /\1\t/p' Makefile | expand -t 14

build: ## build the static binary, build/isthmus
	@scripts/build

plugin: ## build the managed plugin in build/plugin, for docker plugin create
	@scripts/plugin

release: ## build the archives and packages in build/release; ARCHS=amd64 selects architectures
	@scripts/release $(ARCHS)

push: ## build the plugins and push them to a registry: make push REF=REGISTRY/isthmus
	@scripts/push "$(REF)"

licenses: ## update the license texts that isthmus licenses prints
	@go run ./scripts/licenses plugin/cli/licenses.txt

install: ## install the Debian packages for the demo and the lab; each test tier installs its own
	@scripts/install lab

lint: ## check formatting, vet, staticcheck and the import rules
	@scripts/lint

vulncheck: ## check the code of the binary against the Go vulnerability database; needs internet access
	@scripts/vulncheck

test: ## run unit, race and kernel tests, and each mode on real engines; ALSO='TIER...' adds tiers; needs root
	@scripts/test default $(ALSO)

test-all: ## run lint, make test, and the tiers core, e2e, times, links, stock and release; scripts/test help lists all tiers; needs root
	@scripts/test all

test-unit: ## run the tests that need only Go
	@scripts/test unit

test-race: ## run the tests of concurrent packages with the race detector
	@scripts/test race

test-kernel: ## run the kernel tests in separate network namespaces; needs root
	@scripts/test kernel

test-page: ## test the status page in Chromium, at phone and desktop sizes
	@scripts/test page

test-e2e: ## run the end-to-end tests with real engines on simulated hosts; needs root
	@scripts/test modes core e2e

test-modes: ## test each mode once on two simulated hosts; needs root
	@scripts/test modes

test-links: ## compare the fast path with the kernel path on VLANs, bonds and bridges, in an emulated machine; needs root
	@scripts/test links

test-stock: ## test each LAN mode on a stock Debian kernel, in an emulated machine; needs root
	@scripts/test stock

test-machine: ## run all kernel-dependent tests in that emulated machine; needs root
	@scripts/test machine

test-kernels: ## run the kernel-dependent tests on newer Debian kernels and engines
	@scripts/test kernels

test-engines: ## run the engine-dependent tests on Docker 26, 28 and 29 and Compose v5, which the first run builds
	@scripts/test engines

test-release: ## check that make release is reproducible, and test its output, including on emulated machines; needs root
	@scripts/test release

test-upgrade: ## upgrade three hosts from each release to this commit and back, under traffic; needs root
	@scripts/test upgrade

soak: ## inject faults on five hosts for ten minutes, and compare the fast path with the kernel path for an hour; needs root
	@scripts/test soak twins

nightly: ## run the long simulation and Raft fault tests
	@scripts/test nightly

fuzz: ## run each fuzz target for ten seconds, or for a given time: make fuzz TIME=2m
	@scripts/fuzz $(TIME)

bench: ## compare isthmus with host networking and Docker's own drivers
	@scripts/bench

bench-scale: ## measure the cost of a lease, a network and a leader change in clusters of 10, 100 and 1,000 hosts
	@go run ./e2e/scale

demo: ## start three hosts, install the plugin from a registry, and create one network
	@scripts/demo up

demo-down: ## stop and remove the demo
	@scripts/demo down

lab: ## show how to start simulated hosts for experiments
	@scripts/lab help

clean: ## remove the build directory
	@rm -rf build
