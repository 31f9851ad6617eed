# Publishes a release with the output of make release for each version tag, after all tiers of tests have passed. If the repository has a variable
# PLUGIN_REF, such as REGISTRY/isthmus, the plugins are pushed there, as the user in the secrets REGISTRY_USER and REGISTRY_PASSWORD.
name: release
on:
  push:
    tags: ['v*']

permissions: {}

concurrency:
  group: release # run one release at a time, so that the newest release gets the tag latest

jobs:
  test:
    uses: ./.github/workflows/test.yml
    permissions:
      contents: read

  scheduled:
    uses: ./.github/workflows/scheduled.yml
    permissions:
      contents: read

  release:
    needs: [test, scheduled]
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    permissions:
      contents: write
    env:
      VERSION: ${{ github.ref_name }} # git describe could select a prerelease tag of the same commit
    steps:
      - uses: actions/checkout@8e8c483db84b4bee98b60c0593521ed34d9990e8 # v6.0.1
        with:
          fetch-depth: 0 # the other tags decide which release is the latest
          persist-credentials: false
      - uses: actions/setup-go@4dc6199c7b1a012772edbd06daecab0f50c9053c # v6.1.0
        with:
          go-version: '1.26' # go.mod would select 1.26.0, which lacks Go's patches and is too old for nfpm
          check-latest: true
          cache: false # a release must not use a cache that other workflows can write
      - run: make release
      - name: upload to the release
        env:
          GH_TOKEN: ${{ github.token }}
          PRERELEASE: ${{ contains(github.ref_name, '-') }}
        run: | # the second command handles a rerun of the workflow
          gh release create "$VERSION" build/release/* --verify-tag --generate-notes --prerelease="$PRERELEASE" ||
          gh release upload "$VERSION" build/release/* --clobber
      - name: push the plugins
        if: vars.PLUGIN_REF != ''
        env:
          PLUGIN_REF: ${{ vars.PLUGIN_REF }}
          REGISTRY_USER: ${{ secrets.REGISTRY_USER }}
          REGISTRY_PASSWORD: ${{ secrets.REGISTRY_PASSWORD }}
        run: |
          echo "$REGISTRY_PASSWORD" | docker login --username "$REGISTRY_USER" --password-stdin "${PLUGIN_REF%%/*}"
          make push REF="$PLUGIN_REF"
