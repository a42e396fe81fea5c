# Build with scripts/docs.sh. There is no `nav` here, because pages.py reads it from docs/README.md.
site_name: baftd
site_description: A checkpoint daemon for distributed training
docs_dir: ..
site_dir: ../../build/site
use_directory_urls: false  # so that the site also opens without a server
exclude_docs: |
  /site/*
  !/site/style.css
extra_css: [site/style.css]
hooks: [pages.py]

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

theme:
  name: material
  font: false  # clusters often have no internet access
  features: [content.code.copy, navigation.footer, navigation.tabs, toc.follow]

markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}  # the same anchors as on GitHub

plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [../.., ../../clients, ../../adapters]
          options:
            allow_inspection: false  # read the sources, and import nothing
            preload_modules: [baftd, baft_client]
            extensions: [docstrings.py]
            filters: ["!^_"]
            inherited_members: true
            docstring_section_style: list
            docstring_options: {returns_multiple_items: false, returns_named_value: false}
            show_root_full_path: false
            line_length: 80
            separate_signature: true
            show_root_heading: true
            show_signature_annotations: true
            show_source: false
            show_symbol_type_heading: true
