# Publishes a release with the output of make release for each version tag. If the repository has a variable PLUGIN_REF, such as
# REGISTRY/isthmus, the plugins are pushed there, as the user in the secrets REGISTRY_USER and REGISTRY_PASSWORD.
name: release
on:
  push:
    tags: ['v*']

permissions: {}

concurrency:
  group: release # run one release at a time, so that the newest release gets the tag latest

jobs:
  release:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@8e8c483db84b4bee98b60c0593521ed34d9990e8 # v6.0.1
        with:
          fetch-depth: 0 # the version comes from tags
          persist-credentials: false
      - uses: actions/setup-go@4dc6199c7b1a012772edbd06daecab0f50c9053c # v6.1.0
        with:
          go-version-file: go.mod
          cache: false # a release must not use a cache that other workflows can write
      - run: make release
      - name: upload to the release
        env:
          GH_TOKEN: ${{ github.token }}
          TAG: ${{ github.ref_name }}
          PRERELEASE: ${{ contains(github.ref_name, '-') }}
        run: | # the second command handles a rerun of the workflow
          gh release create "$TAG" build/release/* --verify-tag --generate-notes --prerelease="$PRERELEASE" ||
          gh release upload "$TAG" build/release/* --clobber
      - name: push the plugins
        if: vars.PLUGIN_REF != ''
        env:
          PLUGIN_REF: ${{ vars.PLUGIN_REF }}
          REGISTRY_USER: ${{ secrets.REGISTRY_USER }}
          REGISTRY_PASSWORD: ${{ secrets.REGISTRY_PASSWORD }}
        run: |
          echo "$REGISTRY_PASSWORD" | docker login --username "$REGISTRY_USER" --password-stdin "${PLUGIN_REF%%/*}"
          make push REF="$PLUGIN_REF"
