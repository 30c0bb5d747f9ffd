# Publishes a version tag to this repository's releases and container registry. Linted, but it has never run.
name: publish

on:
  push:
    tags: ["v[0-9]*"]

permissions:
  contents: read

concurrency: publish-${{ github.ref }}

jobs:
  build: # runs code of dependencies, so its token cannot write
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    outputs:
      image: ${{ steps.names.outputs.repository }}:${{ steps.names.outputs.version }}
    steps:
      - uses: actions/checkout@v7.0.1
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6.0.0
        with:
          python-version-file: .python-version
      - id: names
        run: |
          version=$(python3 -c 'import runpy; print(runpy.run_path("quorepo/version.py")["__version__"])')
          if [ "$GITHUB_REF_NAME" != "v$version" ]; then
            echo "::error::the tag is $GITHUB_REF_NAME, but quorepo/version.py says $version"
            exit 1
          fi
          echo "version=$version" >>"$GITHUB_OUTPUT"
          echo "repository=ghcr.io/${GITHUB_REPOSITORY,,}" >>"$GITHUB_OUTPUT"
      - uses: mamba-org/setup-micromamba@v3.0.0
        with:
          micromamba-version: "2.9.0-0"
          init-shell: none
      - run: make kubernetes test TEST_ARGS=tests/system/deploy/test_release_files.py
        env:
          QUOREPO_REQUIRED: "1"
      - run: |
          make dist CHART_IMAGE="$REPOSITORY"
          docker build --file deploy/Dockerfile --tag "$REPOSITORY:$VERSION" \
            --label "org.opencontainers.image.source=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY" \
            --label "org.opencontainers.image.revision=$GITHUB_SHA" .
          test "$(docker run --rm "$REPOSITORY:$VERSION" version)" = "quorepo $VERSION"
          docker save --output image.tar "$REPOSITORY:$VERSION"
        env:
          REPOSITORY: ${{ steps.names.outputs.repository }}
          VERSION: ${{ steps.names.outputs.version }}
      - uses: actions/upload-artifact@v7.0.1
        with:
          name: release
          path: |
            dist
            image.tar
          if-no-files-found: error
          retention-days: 7

  publish:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
      packages: write
    env:
      GH_REPO: ${{ github.repository }}
      GH_TOKEN: ${{ github.token }}
      IMAGE: ${{ needs.build.outputs.image }}
    steps:
      - uses: actions/download-artifact@v8.0.1
        with:
          name: release
      - name: Refuse to replace a release
        run: |
          tags=$(gh api --paginate "repos/$GH_REPO/releases" --jq '.[].tag_name')
          if grep --fixed-strings --line-regexp "$GITHUB_REF_NAME" <<<"$tags"; then
            echo "::error::the release $GITHUB_REF_NAME already exists"
            exit 1
          fi
      - name: Push the image # first, because the chart refers to it
        run: |
          docker load --input image.tar
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          docker push "$IMAGE"
      - name: Create the release
        run: |
          digest=$(docker inspect --format '{{index .RepoDigests 0}}' "$IMAGE")
          gh release create "$GITHUB_REF_NAME" dist/* --verify-tag --title "$GITHUB_REF_NAME" --notes-file - <<END
          Read the [changelog]($GITHUB_SERVER_URL/$GH_REPO/blob/$GITHUB_REF_NAME/CHANGELOG.md) before you upgrade.

          Image for linux/amd64: \`$IMAGE\`, or \`$digest\`
          END
