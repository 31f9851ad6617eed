# Runs the tiers of .ci/run as separate jobs, and checks for known vulnerabilities.
name: test
on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: test-${{ github.ref }}
  cancel-in-progress: true

jobs:
  vulncheck:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: actions/setup-go@d8cbb8045d7f43706b9177cceb36c1f91a6644d5 # v7.1.0
        with:
          go-version: '1.27'
          check-latest: true
      - run: make vulncheck

  tiers:
    strategy:
      fail-fast: false
      matrix:
        tier:
          - lint
          - unit RACE=1
          - host
          - e2e PART=1/4 ROTATION=${{ github.run_number }}
          - e2e PART=2/4 ROTATION=${{ github.run_number }}
          - e2e PART=3/4 ROTATION=${{ github.run_number }}
          - e2e PART=4/4 ROTATION=${{ github.run_number }}
    uses: ./.github/workflows/tier.yml
    with:
      tier: ${{ matrix.tier }}
