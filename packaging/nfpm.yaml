# The contents of the packages. scripts/package stages the files and runs nfpm.
name: isthmus
arch: ${PACKAGE_ARCH}
version: ${PACKAGE_VERSION}
version_schema: none # scripts/package already formats the version for dpkg and rpm
release: "1"
section: net
priority: optional
maintainer: isthmus maintainers <isthmus-net@users.noreply.github.com>
homepage: https://github.com/isthmus-net/isthmus
license: Apache-2.0
description: |-
  network plugin that joins containers on many Docker hosts
  isthmus is a network and IPAM driver for Docker. Networks span many hosts,
  without Swarm, Kubernetes or an external store: hosts find each other by
  gossip, and containers find each other by DNS. No address is assigned twice.
  The package runs the plugin as a systemd service.

contents:
  - {src: isthmus, dst: /usr/bin/isthmus, file_info: {mode: 0755}}
  # Debian's and Docker's own packages install the Compose CLI plugin in this directory.
  - {src: ../../../bin/isthmus, dst: /usr/libexec/docker/cli-plugins/docker-isthmus, type: symlink}
  - {src: isthmus.service, dst: /usr/lib/systemd/system/isthmus.service, file_info: {mode: 0644}}
  # This is not a conffile, because dpkg prompts if a conffile conflicts with the local file, which fails unattended installs.
  - {src: isthmus.conf, dst: /usr/share/isthmus/isthmus.conf, packager: deb, file_info: {mode: 0644}}
  - {dst: /etc/isthmus, type: dir, file_info: {mode: 0755}}
  - {src: isthmus.conf, dst: /etc/isthmus/isthmus.conf, type: config|noreplace, packager: rpm, file_info: {mode: 0644}}
  - {src: completion.bash, dst: /usr/share/bash-completion/completions/isthmus, file_info: {mode: 0644}}
  - {src: completion.zsh, dst: /usr/share/zsh/vendor-completions/_isthmus, packager: deb, file_info: {mode: 0644}}
  - {src: completion.zsh, dst: /usr/share/zsh/site-functions/_isthmus, packager: rpm, file_info: {mode: 0644}}
  - {src: completion.fish, dst: /usr/share/fish/vendor_completions.d/isthmus.fish, file_info: {mode: 0644}}
  - {src: isthmus.1.gz, dst: /usr/share/man/man1/isthmus.1.gz, packager: deb, file_info: {mode: 0644}}
  - {src: isthmus.1.gz, dst: /usr/share/man/man1/isthmus.1.gz, packager: rpm, type: doc, file_info: {mode: 0644}}
  - {dst: /usr/share/doc/isthmus, type: dir, packager: rpm, file_info: {mode: 0755}}
  - {src: copyright, dst: /usr/share/doc/isthmus/copyright, packager: deb, file_info: {mode: 0644}}
  - {src: copyright, dst: /usr/share/doc/isthmus/copyright, packager: rpm, type: license, file_info: {mode: 0644}}
  - {src: changelog.gz, dst: /usr/share/doc/isthmus/changelog.gz, packager: deb, file_info: {mode: 0644}}
  - {src: changelog.gz, dst: /usr/share/doc/isthmus/changelog.gz, packager: rpm, type: doc, file_info: {mode: 0644}}
  - {src: changelog.Debian.gz, dst: /usr/share/doc/isthmus/changelog.Debian.gz, packager: deb, file_info: {mode: 0644}}
  - {src: deb/lintian-overrides, dst: /usr/share/lintian/overrides/isthmus, packager: deb, file_info: {mode: 0644}}

overrides:
  deb:
    depends: [debconf (>= 0.5) | debconf-2.0]
    recommends: [docker.io | docker-ce]
    scripts: {postinstall: deb/postinst, preremove: deb/prerm, postremove: deb/postrm}
    deb:
      scripts: {templates: deb/templates}
  rpm:
    scripts: {postinstall: rpm/post, preremove: rpm/preun, postremove: rpm/postun}
    rpm:
      summary: Network plugin that joins containers on many Docker hosts
      buildhost: localhost # nfpm's default differs from machine to machine
