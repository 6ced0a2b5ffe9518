apiVersion: v2
name: isles
description: One isles run, with brokers, outers, relays, GPU workers per region, an evaluator and the dashboard
version: 0.16.0
appVersion: 0.16.0
