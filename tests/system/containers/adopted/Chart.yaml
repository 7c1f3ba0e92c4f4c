apiVersion: v2
name: adopted
description: A release that Helm installs at a site, and that the federation then adopts
version: 0.1.0
