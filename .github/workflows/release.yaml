# Publishes the image, the chart and the packages for a tag vX.Y.Z. docs/building.md lists the repository's settings.
name: release

on:
  push:
    tags: ["v[0-9]+.[0-9]+.[0-9]+"]

permissions:
  contents: read

concurrency: release

defaults:
  run:
    shell: bash

env:
  IMAGE: ${{ vars.REGISTRY }}/${{ vars.REGISTRY_PATH }}/cairn
  CHARTS: oci://${{ vars.REGISTRY }}/${{ vars.REGISTRY_PATH }}/charts
  REGISTRY: ${{ vars.REGISTRY }}
  REGISTRY_PATH: ${{ vars.REGISTRY_PATH }}
  REGISTRY_USER: ${{ vars.REGISTRY_USER || github.actor }}

jobs:
  check:
    runs-on: ubuntu-24.04
    outputs:
      version: ${{ steps.names.outputs.version }}
      commit: ${{ steps.names.outputs.commit }}
    steps:
      - uses: actions/checkout@v4
        with: {persist-credentials: false}
      - name: Compare the tag with the crates and the chart
        id: names
        run: |
          fail() { echo "::error::$1"; exit 1; }
          version=${GITHUB_REF_NAME#v}
          [[ -n $REGISTRY && -n $REGISTRY_PATH ]] || fail "set the repository variables REGISTRY and REGISTRY_PATH"
          grep -qxF "version = \"$version\"" Cargo.toml || fail "Cargo.toml is not at version $version"
          grep -qxF "version: $version" deploy/helm/cairn/Chart.yaml || fail "the chart is not at version $version"
          grep -qxF "appVersion: \"$version\"" deploy/helm/cairn/Chart.yaml || fail "the chart's appVersion is not $version"
          printf 'version=%s\ncommit=%s\n' "$version" "$(git rev-parse --short=12 HEAD)" >> "$GITHUB_OUTPUT"

  packages:
    needs: check
    strategy:
      matrix:
        include:
          - {arch: amd64, runner: ubuntu-24.04}
          - {arch: arm64, runner: ubuntu-24.04-arm}
    runs-on: ${{ matrix.runner }}
    # The Debian release of deploy/Dockerfile, whose C library is the oldest that is supported.
    container: rust:1.95-bookworm
    env:
      ARCH: ${{ matrix.arch }}
      CAIRN_COMMIT: ${{ needs.check.outputs.commit }}
    steps:
      - uses: actions/checkout@v4
        with: {persist-credentials: false}
      - name: Build the Debian package and the plugin
        run: |
          cargo xtask package --unchecked
          mkdir dist
          cp target/cairn_*.deb dist/
          dpkg-deb --extract dist/cairn_*.deb unpacked
          unpacked/usr/bin/kubectl-cairn --version
          tar -czf "dist/kubectl-cairn-linux-$ARCH.tar.gz" --dereference -C unpacked/usr/bin kubectl-cairn
      - uses: actions/upload-artifact@v4
        with:
          name: packages-${{ matrix.arch }}
          path: dist/
          if-no-files-found: error

  image:
    needs: check
    strategy:
      matrix:
        include:
          - {arch: amd64, runner: ubuntu-24.04}
          - {arch: arm64, runner: ubuntu-24.04-arm}
    runs-on: ${{ matrix.runner }}
    permissions:
      contents: read
      packages: write
    env:
      TAG: ${{ needs.check.outputs.version }}-${{ matrix.arch }}
      CAIRN_COMMIT: ${{ needs.check.outputs.commit }}
    steps:
      - uses: actions/checkout@v4
        with: {persist-credentials: false}
      - name: Build the image
        run: |
          docker build --file deploy/Dockerfile --build-arg CAIRN_COMMIT --tag "$IMAGE:$TAG" .
          docker run --rm "$IMAGE:$TAG" --version
      - name: Push it
        env:
          REGISTRY_TOKEN: ${{ secrets.REGISTRY_TOKEN || github.token }}
        run: |
          docker login "$REGISTRY" --username "$REGISTRY_USER" --password-stdin <<< "$REGISTRY_TOKEN"
          docker push "$IMAGE:$TAG"

  publish:
    needs: [check, packages, image]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
      packages: write
    env:
      VERSION: ${{ needs.check.outputs.version }}
    steps:
      - uses: actions/checkout@v4
        with: {persist-credentials: false}
      - uses: actions/download-artifact@v4
        with: {pattern: packages-*, path: dist, merge-multiple: true}
      - name: Package the chart and the plain manifests with the published image
        run: |
          sed -i "s|repository: cairn.local/cairn$|repository: $IMAGE|; /There is no public image yet/d" deploy/helm/cairn/values.yaml
          helm show values deploy/helm/cairn | grep -F "repository: $IMAGE"
          helm lint --strict deploy/helm/cairn
          helm package deploy/helm/cairn --destination dist
          for file in deploy/kubernetes/*.yaml; do
            sed "s|cairn.local/cairn:|$IMAGE:|" "$file" > "dist/${file##*/}"
          done
          (cd dist && sha256sum -- *) > SHA256SUMS
      - name: Push the image for both architectures, and the chart
        env:
          REGISTRY_TOKEN: ${{ secrets.REGISTRY_TOKEN || github.token }}
        run: |
          docker login "$REGISTRY" --username "$REGISTRY_USER" --password-stdin <<< "$REGISTRY_TOKEN"
          helm registry login "$REGISTRY" --username "$REGISTRY_USER" --password-stdin <<< "$REGISTRY_TOKEN"
          docker buildx imagetools create --tag "$IMAGE:$VERSION" "$IMAGE:$VERSION-amd64" "$IMAGE:$VERSION-arm64"
          helm push "dist/cairn-$VERSION.tgz" "$CHARTS"
      - name: Create the release
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          gh release create "$GITHUB_REF_NAME" dist/* SHA256SUMS --verify-tag --title "Cairn $VERSION" \
            --notes "Image: \`$IMAGE:$VERSION\`. Chart: \`$CHARTS/cairn\`. The changes are in CHANGELOG.md."
