name: Bug report
description: Report behavior that differs from the manual.
labels: [bug]
body:
  - type: markdown
    attributes:
      value: Report a vulnerability privately, on the Security tab of this repository. Never post the cluster key or the output of `isthmus invite`.
  - type: textarea
    id: problem
    attributes:
      label: What happened, and what did you expect?
      description: Include the commands or the Compose file that reproduce the problem, and the number of hosts.
    validations:
      required: true
  - type: textarea
    id: doctor
    attributes:
      label: Output of isthmus doctor
      description: Run `isthmus doctor --all` as root on each affected host. The output contains host names and addresses.
      render: text
    validations:
      required: true
  - type: textarea
    id: versions
    attributes:
      label: Versions
      description: Run `isthmus version; docker version; uname -rm`.
      render: text
    validations:
      required: true
  - type: dropdown
    id: installation
    attributes:
      label: Installation method
      options: [Managed plugin, Debian package, RPM package, Binary]
    validations:
      required: true
  - type: textarea
    id: bundle
    attributes:
      label: Support bundle
      description: Optionally, attach the file that `isthmus doctor --bundle support.tar.gz` writes. Review the file first, because it describes your network.
