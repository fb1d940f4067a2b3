apiVersion: v2
name: smartgw
description: Smart Gateway, with an agent that serves labeled Services
version: 0.3.0
appVersion: 0.3.0
