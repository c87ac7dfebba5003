namespace: bellwether
name: cluster
version: 0.4.0
description: Manages a Bellwether cluster through its REST API.
readme: README.md
authors: [The Bellwether authors]
license: [Apache-2.0]
