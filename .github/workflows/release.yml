# Builds and signs a tagged version, and leaves a draft release for a maintainer to publish.
# docs/start/install.md names this file as the signer, so renaming it breaks verification.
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
      - uses: actions/checkout@fbc6f3992d24b796d5a048ff273f7fcc4a7b6c09 # v5.1.0
        with:
          fetch-depth: 0
          persist-credentials: false

      - uses: actions/setup-python@ece7cb06caefa5fff74198d8649806c4678c61a1 # v6.3.0
        with:
          python-version-file: .python-version

      - uses: mamba-org/setup-micromamba@add3a49764cedee8ee24e82dfde87f5bc2914462 # v2.0.7
        with:
          environment-name: release
          create-args: -c conda-forge osv-scanner=2.2.2

      - name: Build and scan
        run: |
          PATH=$PATH:$MAMBA_ROOT_PREFIX/envs/release/bin
          ./run release build --image docker.io/library/python:3.15-slim-trixie
          # This folder exists only if the scan passed and the tag matches the version.
          mv "dist/${GITHUB_REF_NAME#v}" release

      - uses: actions/upload-artifact@ea165f8d65b6e75b540449e92b4886f43607fa02 # v4.6.2
        with:
          name: release
          path: release

  publish:
    needs: build
    environment: release # Its required reviewers approve the build before anything is signed or pushed.
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
      packages: write
      id-token: write # Sigstore certifies this workflow's identity, so there is no key to store.
    env:
      REGISTRY: ghcr.io
    steps:
      - uses: actions/download-artifact@634f93cb2916e3fdff6788551b99b062d0335ce0 # v5.0.0
        with:
          name: release

      - uses: sigstore/cosign-installer@6f9f17788090df1f26f669e9d70d6ae9567deba6 # v4.1.2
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
