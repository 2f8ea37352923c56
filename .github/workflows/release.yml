# Builds the files of a release as artifacts of the run, and publishes nothing; see docs/develop/releasing.md.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  test:
    uses: ./.github/workflows/test.yml

  build:
    name: Build the ${{ matrix.kind }}
    needs: test
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    strategy:
      matrix:
        kind: [wheel, image]
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - run: scripts/dev/release "$KIND" "$GITHUB_REF_NAME"
        env:
          KIND: ${{ matrix.kind }}
      - uses: actions/upload-artifact@v6
        with:
          name: ${{ matrix.kind }}
          path: dist/
          if-no-files-found: error
