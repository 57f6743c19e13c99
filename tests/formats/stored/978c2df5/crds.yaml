apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: ipaddresspools.metallb.io
spec:
  group: metallb.io
  names:
    kind: IPAddressPool
    listKind: IPAddressPoolList
    plural: ipaddresspools
    singular: ipaddresspool
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .spec.autoAssign
      name: Auto Assign
      type: boolean
    - jsonPath: .spec.avoidBuggyIPs
      name: Avoid Buggy IPs
      type: boolean
    - jsonPath: .spec.addresses
      name: Addresses
      type: string
    name: v1beta1
    schema:
      openAPIV3Schema:
        properties:
          apiVersion:
            type: string
          kind:
            type: string
          metadata:
            type: object
          spec:
            description: The addresses of an IPAddressPool, and the Services that may use them.
            properties:
              addresses:
                description: |-
                  The pool's addresses, as CIDR networks (`192.168.56.0/28`) or ranges
                  (`192.168.56.11-192.168.56.13`).
                items:
                  type: string
                minItems: 1
                type: array
              autoAssign:
                description: >-
                  Whether to allocate addresses to Services that do not request this pool.
                  Defaults to true.
                nullable: true
                type: boolean
              avoidBuggyIPs:
                description: Whether to skip IPv4 addresses that end in .0 or .255. Defaults to false.
                nullable: true
                type: boolean
              serviceAllocation:
                description: >-
                  Restricts the pool to certain namespaces or Services. By default, every Service
                  may use it.
                nullable: true
                properties:
                  namespaceSelectors:
                    description: Label selectors for the namespaces whose Services may use the pool.
                    items:
                      description: >-
                        Selects the objects whose labels meet all conditions. Without a condition, it
                        selects every object.
                      properties:
                        matchExpressions:
                          description: Conditions on labels.
                          items:
                            description: A condition on one label.
                            properties:
                              key:
                                description: The key of the label.
                                type: string
                              operator:
                                description: One of In, NotIn, Exists and DoesNotExist.
                                type: string
                              values:
                                description: The values for In and NotIn. The other operators take none.
                                items:
                                  type: string
                                type: array
                            required:
                            - key
                            - operator
                            type: object
                          type: array
                        matchLabels:
                          additionalProperties:
                            type: string
                          description: The labels that an object must have, with their values.
                          type: object
                      type: object
                    nullable: true
                    type: array
                  namespaces:
                    description: The names of the namespaces whose Services may use the pool.
                    items:
                      type: string
                    nullable: true
                    type: array
                  priority:
                    description: The pool's priority. Pools with a lower value are tried first; 0 is tried last.
                    format: int64
                    nullable: true
                    type: integer
                  serviceSelectors:
                    description: Label selectors for the Services that may use the pool.
                    items:
                      description: >-
                        Selects the objects whose labels meet all conditions. Without a condition, it
                        selects every object.
                      properties:
                        matchExpressions:
                          description: Conditions on labels.
                          items:
                            description: A condition on one label.
                            properties:
                              key:
                                description: The key of the label.
                                type: string
                              operator:
                                description: One of In, NotIn, Exists and DoesNotExist.
                                type: string
                              values:
                                description: The values for In and NotIn. The other operators take none.
                                items:
                                  type: string
                                type: array
                            required:
                            - key
                            - operator
                            type: object
                          type: array
                        matchLabels:
                          additionalProperties:
                            type: string
                          description: The labels that an object must have, with their values.
                          type: object
                      type: object
                    nullable: true
                    type: array
                type: object
            required:
            - addresses
            title: IpAddressPoolSpec
            type: object
          status:
            description: The address counters of an IPAddressPool, written by the controller.
            properties:
              assignedIPv4:
                description: The number of IPv4 addresses that are allocated.
                format: int64
                type: integer
              assignedIPv6:
                description: The number of IPv6 addresses that are allocated.
                format: int64
                type: integer
              availableIPv4:
                description: The number of IPv4 addresses that are still available.
                format: int64
                type: integer
              availableIPv6:
                description: The number of IPv6 addresses that are still available.
                format: int64
                type: integer
            required:
            - assignedIPv4
            - assignedIPv6
            - availableIPv4
            - availableIPv6
            title: IpAddressPoolStatus
            type: object
        type: object
    served: true
    storage: true
    subresources:
      status: {}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: l2advertisements.metallb.io
spec:
  group: metallb.io
  names:
    kind: L2Advertisement
    listKind: L2AdvertisementList
    plural: l2advertisements
    singular: l2advertisement
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .spec.ipAddressPools
      name: IPAddressPools
      type: string
    - jsonPath: .spec.interfaces
      name: Interfaces
      type: string
    name: v1beta1
    schema:
      openAPIV3Schema:
        properties:
          apiVersion:
            type: string
          kind:
            type: string
          metadata:
            type: object
          spec:
            description: |-
              Selects the pools to announce by ARP and NDP, and the nodes that announce them. An empty spec
              selects all pools and all nodes.
            properties:
              interfaces:
                description: The interfaces to announce on. Defaults to all interfaces.
                items:
                  type: string
                nullable: true
                type: array
              ipAddressPoolSelectors:
                description: Label selectors for the pools to announce.
                items:
                  description: >-
                    Selects the objects whose labels meet all conditions. Without a condition, it
                    selects every object.
                  properties:
                    matchExpressions:
                      description: Conditions on labels.
                      items:
                        description: A condition on one label.
                        properties:
                          key:
                            description: The key of the label.
                            type: string
                          operator:
                            description: One of In, NotIn, Exists and DoesNotExist.
                            type: string
                          values:
                            description: The values for In and NotIn. The other operators take none.
                            items:
                              type: string
                            type: array
                        required:
                        - key
                        - operator
                        type: object
                      type: array
                    matchLabels:
                      additionalProperties:
                        type: string
                      description: The labels that an object must have, with their values.
                      type: object
                  type: object
                nullable: true
                type: array
              ipAddressPools:
                description: |-
                  The names of the pools to announce. If neither names nor pool selectors are set, all pools
                  are announced.
                items:
                  type: string
                nullable: true
                type: array
              nodeSelectors:
                description: Label selectors for the nodes that may announce. Defaults to all nodes.
                items:
                  description: >-
                    Selects the objects whose labels meet all conditions. Without a condition, it
                    selects every object.
                  properties:
                    matchExpressions:
                      description: Conditions on labels.
                      items:
                        description: A condition on one label.
                        properties:
                          key:
                            description: The key of the label.
                            type: string
                          operator:
                            description: One of In, NotIn, Exists and DoesNotExist.
                            type: string
                          values:
                            description: The values for In and NotIn. The other operators take none.
                            items:
                              type: string
                            type: array
                        required:
                        - key
                        - operator
                        type: object
                      type: array
                    matchLabels:
                      additionalProperties:
                        type: string
                      description: The labels that an object must have, with their values.
                      type: object
                  type: object
                nullable: true
                type: array
              preferredNodeSelectors:
                description: >-
                  Weighted label selectors for the nodes to prefer when the announcing node is
                  elected.
                items:
                  description: A preference weight for the nodes that match a label selector.
                  properties:
                    preference:
                      description: The label selector for the nodes that get this weight.
                      properties:
                        matchExpressions:
                          description: Conditions on labels.
                          items:
                            description: A condition on one label.
                            properties:
                              key:
                                description: The key of the label.
                                type: string
                              operator:
                                description: One of In, NotIn, Exists and DoesNotExist.
                                type: string
                              values:
                                description: The values for In and NotIn. The other operators take none.
                                items:
                                  type: string
                                type: array
                            required:
                            - key
                            - operator
                            type: object
                          type: array
                        matchLabels:
                          additionalProperties:
                            type: string
                          description: The labels that an object must have, with their values.
                          type: object
                      type: object
                    weight:
                      description: >-
                        The weight of the preference, from 1 to 100. Nodes with a higher weight are
                        preferred.
                      format: int64
                      maximum: 100.0
                      minimum: 1.0
                      type: integer
                  required:
                  - preference
                  - weight
                  type: object
                nullable: true
                type: array
              serviceSelectors:
                description: Label selectors for the Services to announce. Defaults to all Services.
                items:
                  description: >-
                    Selects the objects whose labels meet all conditions. Without a condition, it
                    selects every object.
                  properties:
                    matchExpressions:
                      description: Conditions on labels.
                      items:
                        description: A condition on one label.
                        properties:
                          key:
                            description: The key of the label.
                            type: string
                          operator:
                            description: One of In, NotIn, Exists and DoesNotExist.
                            type: string
                          values:
                            description: The values for In and NotIn. The other operators take none.
                            items:
                              type: string
                            type: array
                        required:
                        - key
                        - operator
                        type: object
                      type: array
                    matchLabels:
                      additionalProperties:
                        type: string
                      description: The labels that an object must have, with their values.
                      type: object
                  type: object
                nullable: true
                type: array
            title: L2AdvertisementSpec
            type: object
          status:
            description: "An empty status: no controller writes a status for this kind."
            title: NoStatus
            type: object
        type: object
    served: true
    storage: true
    subresources:
      status: {}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: servicel2statuses.metallb.io
spec:
  group: metallb.io
  names:
    kind: ServiceL2Status
    listKind: ServiceL2StatusList
    plural: servicel2statuses
    singular: servicel2status
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .status.node
      name: Allocated Node
      type: string
    - jsonPath: .status.serviceName
      name: Service Name
      type: string
    - jsonPath: .status.serviceNamespace
      name: Service Namespace
      type: string
    name: v1beta1
    schema:
      openAPIV3Schema:
        properties:
          apiVersion:
            type: string
          kind:
            type: string
          metadata:
            type: object
          spec:
            description: "Empty: a ServiceL2Status only reports status."
            title: ServiceL2StatusSpec
            type: object
          status:
            description: >-
              Reports which node announces a Service by ARP and NDP. Written by that node's
              agent.
            properties:
              interfaces:
                description: >-
                  The interfaces on which the node announces the Service. Empty means all
                  interfaces.
                items:
                  description: A network interface on which a Service is announced.
                  properties:
                    name:
                      description: The name of the interface, such as `eth0`.
                      type: string
                  required:
                  - name
                  type: object
                type: array
              node:
                description: The name of the node that announces the Service.
                type: string
              serviceName:
                description: The name of the announced Service.
                type: string
              serviceNamespace:
                description: The namespace of the announced Service.
                type: string
            required:
            - node
            - serviceName
            - serviceNamespace
            title: L2AnnouncementStatus
            type: object
        type: object
    served: true
    storage: true
    subresources:
      status: {}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: servicebgpstatuses.metallb.io
spec:
  group: metallb.io
  names:
    kind: ServiceBGPStatus
    listKind: ServiceBGPStatusList
    plural: servicebgpstatuses
    singular: servicebgpstatus
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .status.node
      name: Node
      type: string
    - jsonPath: .status.serviceName
      name: Service Name
      type: string
    - jsonPath: .status.serviceNamespace
      name: Service Namespace
      type: string
    name: v1beta1
    schema:
      openAPIV3Schema:
        properties:
          apiVersion:
            type: string
          kind:
            type: string
          metadata:
            type: object
          spec:
            description: "Empty: a ServiceBGPStatus only reports status."
            title: ServiceBgpStatusSpec
            type: object
          status:
            description: >-
              Reports the BGP peers to which a node advertises a Service. Written by that
              node's agent.
            properties:
              node:
                description: The name of the node that advertises the Service by BGP.
                type: string
              peers:
                description: The names of the BGPPeers to which the node advertises the Service.
                items:
                  type: string
                type: array
              serviceName:
                description: The name of the advertised Service.
                type: string
              serviceNamespace:
                description: The namespace of the advertised Service.
                type: string
            required:
            - node
            - peers
            - serviceName
            - serviceNamespace
            title: BgpAnnouncementStatus
            type: object
        type: object
    served: true
    storage: true
    subresources:
      status: {}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: bgppeers.metallb.io
spec:
  group: metallb.io
  names:
    kind: BGPPeer
    listKind: BGPPeerList
    plural: bgppeers
    singular: bgppeer
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .spec.peerAddress
      name: Address
      type: string
    - jsonPath: .spec.peerASN
      name: ASN
      type: string
    - jsonPath: .spec.bfdProfile
      name: BFD Profile
      type: string
    name: v1beta2
    schema:
      openAPIV3Schema:
        properties:
          apiVersion:
            type: string
          kind:
            type: string
          metadata:
            type: object
          spec:
            description: |-
              The settings of the BGP session with one router. Has the fields of `v1beta2`, plus those that
              exist only in `v1beta1`.
            properties:
              bfdProfile:
                nullable: true
                type: string
              connectTime:
                nullable: true
                type: string
              disableMP:
                nullable: true
                type: boolean
              dualStackAddressFamily:
                nullable: true
                type: boolean
              dynamicASN:
                nullable: true
                type: string
              ebgpMultiHop:
                nullable: true
                type: boolean
              enableGracefulRestart:
                nullable: true
                type: boolean
              holdTime:
                nullable: true
                type: string
              interface:
                nullable: true
                type: string
              keepaliveTime:
                nullable: true
                type: string
              localASN:
                format: uint32
                minimum: 0.0
                nullable: true
                type: integer
              myASN:
                format: uint32
                minimum: 0.0
                type: integer
              nodeSelectors:
                items:
                  description: >-
                    Selects the objects whose labels meet all conditions. Without a condition, it
                    selects every object.
                  properties:
                    matchExpressions:
                      description: Conditions on labels.
                      items:
                        description: A condition on one label.
                        properties:
                          key:
                            description: The key of the label.
                            type: string
                          operator:
                            description: One of In, NotIn, Exists and DoesNotExist.
                            type: string
                          values:
                            description: The values for In and NotIn. The other operators take none.
                            items:
                              type: string
                            type: array
                        required:
                        - key
                        - operator
                        type: object
                      type: array
                    matchLabels:
                      additionalProperties:
                        type: string
                      description: The labels that an object must have, with their values.
                      type: object
                  type: object
                nullable: true
                type: array
              password:
                nullable: true
                type: string
              passwordSecret:
                description: Names a Secret.
                nullable: true
                properties:
                  name:
                    description: The name of the Secret.
                    type: string
                  namespace:
                    description: The namespace of the Secret.
                    type: string
                type: object
              peerASN:
                format: uint32
                minimum: 0.0
                nullable: true
                type: integer
              peerAddress:
                nullable: true
                type: string
              peerPort:
                format: uint16
                maximum: 65535.0
                minimum: 0.0
                nullable: true
                type: integer
              routerID:
                nullable: true
                type: string
              sourceAddress:
                nullable: true
                type: string
              vrf:
                nullable: true
                type: string
            required:
            - myASN
            title: BgpPeerSpec
            type: object
          status:
            description: "An empty status: no controller writes a status for this kind."
            title: NoStatus
            type: object
        type: object
    served: true
    storage: true
    subresources:
      status: {}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: bgpadvertisements.metallb.io
spec:
  group: metallb.io
  names:
    kind: BGPAdvertisement
    listKind: BGPAdvertisementList
    plural: bgpadvertisements
    singular: bgpadvertisement
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .spec.ipAddressPools
      name: IPAddressPools
      type: string
    - jsonPath: .spec.peers
      name: Peers
      type: string
    name: v1beta1
    schema:
      openAPIV3Schema:
        properties:
          apiVersion:
            type: string
          kind:
            type: string
          metadata:
            type: object
          spec:
            description: |-
              Selects the pools to advertise by BGP, the nodes and peers to use, and the attributes of the
              routes.
            properties:
              aggregationLength:
                format: int32
                nullable: true
                type: integer
              aggregationLengthV6:
                format: int32
                nullable: true
                type: integer
              asPathPrepend:
                format: uint32
                minimum: 0.0
                nullable: true
                type: integer
              communities:
                items:
                  type: string
                nullable: true
                type: array
              ipAddressPoolSelectors:
                items:
                  description: >-
                    Selects the objects whose labels meet all conditions. Without a condition, it
                    selects every object.
                  properties:
                    matchExpressions:
                      description: Conditions on labels.
                      items:
                        description: A condition on one label.
                        properties:
                          key:
                            description: The key of the label.
                            type: string
                          operator:
                            description: One of In, NotIn, Exists and DoesNotExist.
                            type: string
                          values:
                            description: The values for In and NotIn. The other operators take none.
                            items:
                              type: string
                            type: array
                        required:
                        - key
                        - operator
                        type: object
                      type: array
                    matchLabels:
                      additionalProperties:
                        type: string
                      description: The labels that an object must have, with their values.
                      type: object
                  type: object
                nullable: true
                type: array
              ipAddressPools:
                items:
                  type: string
                nullable: true
                type: array
              localPref:
                format: uint32
                minimum: 0.0
                nullable: true
                type: integer
              nodeSelectors:
                items:
                  description: >-
                    Selects the objects whose labels meet all conditions. Without a condition, it
                    selects every object.
                  properties:
                    matchExpressions:
                      description: Conditions on labels.
                      items:
                        description: A condition on one label.
                        properties:
                          key:
                            description: The key of the label.
                            type: string
                          operator:
                            description: One of In, NotIn, Exists and DoesNotExist.
                            type: string
                          values:
                            description: The values for In and NotIn. The other operators take none.
                            items:
                              type: string
                            type: array
                        required:
                        - key
                        - operator
                        type: object
                      type: array
                    matchLabels:
                      additionalProperties:
                        type: string
                      description: The labels that an object must have, with their values.
                      type: object
                  type: object
                nullable: true
                type: array
              peers:
                items:
                  type: string
                nullable: true
                type: array
              serviceSelectors:
                items:
                  description: >-
                    Selects the objects whose labels meet all conditions. Without a condition, it
                    selects every object.
                  properties:
                    matchExpressions:
                      description: Conditions on labels.
                      items:
                        description: A condition on one label.
                        properties:
                          key:
                            description: The key of the label.
                            type: string
                          operator:
                            description: One of In, NotIn, Exists and DoesNotExist.
                            type: string
                          values:
                            description: The values for In and NotIn. The other operators take none.
                            items:
                              type: string
                            type: array
                        required:
                        - key
                        - operator
                        type: object
                      type: array
                    matchLabels:
                      additionalProperties:
                        type: string
                      description: The labels that an object must have, with their values.
                      type: object
                  type: object
                nullable: true
                type: array
            title: BgpAdvertisementSpec
            type: object
          status:
            description: "An empty status: no controller writes a status for this kind."
            title: NoStatus
            type: object
        type: object
    served: true
    storage: true
    subresources:
      status: {}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: communities.metallb.io
spec:
  group: metallb.io
  names:
    kind: Community
    listKind: CommunityList
    plural: communities
    singular: community
  scope: Namespaced
  versions:
  - additionalPrinterColumns: []
    name: v1beta1
    schema:
      openAPIV3Schema:
        properties:
          apiVersion:
            type: string
          kind:
            type: string
          metadata:
            type: object
          spec:
            description: Defines names for BGP communities, for use in BGPAdvertisements.
            properties:
              communities:
                description: The list of named communities.
                items:
                  description: A name for a BGP community value.
                  properties:
                    name:
                      description: The name by which BGPAdvertisements refer to the community.
                      type: string
                    value:
                      description: The community value, such as `65535:65281` or `large:65535:1:2`.
                      type: string
                  required:
                  - name
                  - value
                  type: object
                nullable: true
                type: array
            title: CommunitySpec
            type: object
          status:
            description: "An empty status: no controller writes a status for this kind."
            title: NoStatus
            type: object
        type: object
    served: true
    storage: true
    subresources:
      status: {}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: bfdprofiles.metallb.io
spec:
  group: metallb.io
  names:
    kind: BFDProfile
    listKind: BFDProfileList
    plural: bfdprofiles
    singular: bfdprofile
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .spec.transmitInterval
      name: Transmit Interval
      type: integer
    - jsonPath: .spec.receiveInterval
      name: Receive Interval
      type: integer
    - jsonPath: .spec.detectMultiplier
      name: Detect Multiplier
      type: integer
    name: v1beta1
    schema:
      openAPIV3Schema:
        properties:
          apiVersion:
            type: string
          kind:
            type: string
          metadata:
            type: object
          spec:
            description: The settings of a BFD session. Intervals are in milliseconds.
            properties:
              detectMultiplier:
                format: uint32
                minimum: 0.0
                nullable: true
                type: integer
              echoInterval:
                format: uint32
                minimum: 0.0
                nullable: true
                type: integer
              echoMode:
                nullable: true
                type: boolean
              minimumTtl:
                format: uint32
                minimum: 0.0
                nullable: true
                type: integer
              passiveMode:
                nullable: true
                type: boolean
              receiveInterval:
                format: uint32
                minimum: 0.0
                nullable: true
                type: integer
              transmitInterval:
                format: uint32
                minimum: 0.0
                nullable: true
                type: integer
            title: BfdProfileSpec
            type: object
          status:
            description: "An empty status: no controller writes a status for this kind."
            title: NoStatus
            type: object
        type: object
    served: true
    storage: true
    subresources:
      status: {}
