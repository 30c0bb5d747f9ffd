# The settings of `make docs`. stage.py copies them to build/docs, and adds the menu.
site_name: quorepo
docs_dir: pages
site_dir: site
use_directory_urls: false
extra_css: [site.css]
validation:
  invalid_links: true
  invalid_link_anchors: true
plugins:
  - search
  - redirects:
      redirect_maps:  # pages of earlier releases
        docs/api-details.md: docs/api.md
        docs/api-grpcurl.md: docs/api-clients.md#grpcurl
        docs/api-writes.md: docs/api.md
        docs/attributes.md: docs/api.md#gitattributes
        docs/ci-identities.md: docs/single-sign-on.md#ci-jobs
        docs/cluster-check.md: docs/deployment.md#check-a-cluster
        docs/curl.md: docs/api-clients.md#curl
        docs/expiry.md: docs/certificates.md
        docs/go-modules.md: docs/login.md#go-modules
        docs/go.md: docs/api-clients.md#go
        docs/laptops.md: docs/login.md#windows-and-macos
        docs/logs.md: docs/audit.md#the-log
        docs/members.md: docs/operations.md
        docs/observing.md: docs/monitoring.md#running-requests
        docs/operations-details.md: docs/index.md#operate
        docs/setup-scripts.md: docs/access.md#setup-scripts
        docs/something-is-wrong.md: docs/troubleshooting.md
        docs/ssh-host-keys.md: docs/certificates.md#ssh-host-keys
        docs/use-details.md: docs/index.md#use
theme:
  font: false  # the reader's own fonts, and no request to a font service
  features: [navigation.footer, search.highlight]
  palette:
    - {media: "(prefers-color-scheme: light)", scheme: default}
    - {media: "(prefers-color-scheme: dark)", scheme: slate}
# Only what GitHub renders too, with GitHub's anchors.
markdown_extensions:
  - tables
  - sane_lists
  - toc:
      permalink: true
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}
  - pymdownx.escapeall
  - pymdownx.highlight
  - pymdownx.superfences:
      custom_fences:
        - {name: mermaid, class: mermaid, format: !!python/name:pymdownx.superfences.fence_code_format ""}
