# Builds and signs a tagged version, and leaves a draft release for a maintainer to publish.
# docs/features/releases.md names this file as the signer, so renaming it breaks verification.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

defaults:
  run:
    shell: bash

jobs:
  # This job runs third-party build tools, so it has no permission to sign or publish.
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false

      - uses: actions/setup-python@v6
        with:
          python-version: |
            3.11
            3.12
            3.13

      - uses: mamba-org/setup-micromamba@v2
        with:
          environment-name: release
          create-args: -c conda-forge osv-scanner=2.2.2

      - name: Build and scan
        run: |
          PATH=$PATH:$MAMBA_ROOT_PREFIX/envs/release/bin
          ./run release build --python python3.11 python3.12 python3.13 \
            --image docker.io/library/debian:trixie-slim
          # This folder exists only if the scan passed and the tag matches the version.
          mv "dist/${GITHUB_REF_NAME#v}" release

      - uses: actions/upload-artifact@v4
        with:
          name: release
          path: release

  publish:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
      packages: write
      id-token: write # Sigstore certifies this workflow's identity, so there is no key to store.
    env:
      REGISTRY: ghcr.io
    steps:
      - uses: actions/download-artifact@v5
        with:
          name: release

      - uses: sigstore/cosign-installer@v4.1.2
        with:
          cosign-release: v3.0.4 # The version in .ci/packages.

      - name: Log in to the registry
        env:
          TOKEN: ${{ github.token }}
        run: docker login "$REGISTRY" --username "$GITHUB_ACTOR" --password-stdin <<< "$TOKEN"

      # tests/e2e/release/test_signatures.py runs this step.
      - name: Push the image and sign
        run: |
          sha256sum --check SHA256SUMS
          cosign sign-blob --yes --bundle SHA256SUMS.sigstore.json SHA256SUMS
          version=${GITHUB_REF_NAME#v}
          image=$REGISTRY/${GITHUB_REPOSITORY,,}
          skopeo copy --digestfile "$RUNNER_TEMP/digest" \
            "docker-archive:smartgw-$version.image.tar" "docker://$image:$version"
          # Sign the digest, because someone could move the tag in the meantime.
          cosign sign --yes "$image@$(cat "$RUNNER_TEMP/digest")"

      - name: Create a draft release
        env:
          GH_TOKEN: ${{ github.token }}
        run: >-
          gh release create "$GITHUB_REF_NAME" ./* --repo "$GITHUB_REPOSITORY"
          --draft --verify-tag --title "$GITHUB_REF_NAME" --notes-file INSTALL.md
