# Publishes a release for each version tag, after the repeatable tiers have passed: those of .ci/run with all
# end-to-end tests, and release.
# CONTRIBUTING.md lists the variable and the secrets that the repository needs.
name: release
on:
  push:
    tags: ['v*']

permissions:
  contents: read

concurrency:
  group: release # run one release at a time, so that the newest release gets the tag latest

jobs:
  check: # reports a wrong tag or an incomplete setup before the tests start
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - run: scripts/publish --check "$GITHUB_REF_NAME"
        env:
          PLUGIN_REF: ${{ vars.PLUGIN_REF }}
          REGISTRY_USER: ${{ secrets.REGISTRY_USER }}
          REGISTRY_PASSWORD: ${{ secrets.REGISTRY_PASSWORD }}

  tiers:
    needs: [check]
    strategy:
      fail-fast: false
      matrix:
        tier:
          - lint
          - unit RACE=1
          - host
          - e2e PART=1/4
          - e2e PART=2/4
          - e2e PART=3/4
          - e2e PART=4/4
          - release PART=1/2
          - release PART=2/2
    uses: ./.github/workflows/tier.yml
    with:
      tier: ${{ matrix.tier }}

  release:
    needs: [tiers]
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          fetch-depth: 0 # the other tags decide which release is the latest
          persist-credentials: false
      - uses: actions/setup-go@d8cbb8045d7f43706b9177cceb36c1f91a6644d5 # v7.1.0
        with:
          go-version: '1.27' # go.mod would select 1.27.0, which lacks Go's patches and is too old for nfpm
          check-latest: true
          cache: false # a release must not use a cache that other workflows can write
      - run: scripts/release
      - run: scripts/publish "$GITHUB_REF_NAME"
        env:
          GH_TOKEN: ${{ github.token }}
          PLUGIN_REF: ${{ vars.PLUGIN_REF }}
          REGISTRY_USER: ${{ secrets.REGISTRY_USER }}
          REGISTRY_PASSWORD: ${{ secrets.REGISTRY_PASSWORD }}
