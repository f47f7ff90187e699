apiVersion: v2
name: peerlimit-server
description: A central rate limit service for Envoy and other proxies, without Redis
type: application
# Both are the version in ../Cargo.toml.
version: 0.4.0
appVersion: 0.4.0
kubeVersion: ">=1.30.0-0"
