# The repository is also an Ansible collection. plugins/ links to the directories that ansible.cfg names in a clone.
namespace: neon_services
name: cluster
version: 0.8.0
readme: README.md
authors: [Neon services contributors]
description: Serverless Postgres on your own Debian servers, with Neon's architecture and stock Postgres
license: [Apache-2.0]
tags: [database, infrastructure, linux, postgres]
repository: ""
build_ignore:
  - ".*"
  - "*.egg-info"
  - build
  - debian_images
  - inventory # an operator's own may be there, with its secrets
  - lab
  - lab.mk
  - libraries.mk
  - Makefile
  - molecule
  - simulation
  - tests
  - tools
