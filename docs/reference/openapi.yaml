openapi: 3.1.0
info:
  title: Berth's own HTTP routes
  version: '1'  # Of the routes, which stay compatible between releases.
  license: {name: Apache 2.0, identifier: Apache-2.0}
  description: |
    The routes that Berth adds to the APIs of etcd and Docker. An operation's tag names its listener.

        curl http://127.0.0.1:2379/berth/members
        curl --unix-socket /run/berth/cluster.sock http://localhost/berth/stacks

    `x-role` says who may call it:

    | `x-role` | with a grant | at the store's client port | at the engine's sockets |
    |---|---|---|---|
    | `read-only` | any role | root, if authentication is on | anyone who can connect |
    | `deployer` | deployer and admin | | anyone who can connect |
    | `admin` | only admin | root, if authentication is on | anyone who can connect |
    | `keys` | admin, and a deployer for its projects' keys | users with permission for the keys | |
    | `local` | nobody | | anyone who can connect |
    | `host` | nobody | nobody: only Berth itself | |

    Of `read-only` and `admin`, a host's ordinary users get only the members, their health and the problems. A grant
    for some projects gets only theirs, and no route that shows the whole cluster.

    Ignore unknown fields. Operations marked `x-internal` are between hosts, and are not meant for clients.
tags:
  - name: store
    description: >-
      The client port 2379, and port 3379 with a grant. Under /berth/hosts, reasons omit paths and quoted errors
      unless the client has a grant or has signed in as root. Problems and the history then have no details.
  - name: engine
    description: >-
      The engine's socket /run/berth/berth.sock, the cluster socket /run/berth/cluster.sock, and port 3377 with a
      grant. A path may start with Docker's version, as in /v1.44/berth/hosts. A body has at most 2 MiB, or 64 MiB
      for a forecast. An engine without a store in its process (`berth engine`) serves only /berth/client,
      /berth/crashed and /berth/problems. Most routes respond with 400 if the User-Agent is berth/VERSION of another
      release.
servers:
  - {url: 'http://localhost', description: Through one of the engine's sockets.}
  - {url: 'https://{host}:3377', description: With a grant., variables: {host: {default: localhost}}}
security: [{}, {grant: []}]

paths:
  /berth/transaction:
    servers: &store
      - {url: 'http://127.0.0.1:2379'}
      - {url: 'https://{host}:3379', description: With a grant., variables: {host: {default: localhost}}}
    post:
      operationId: transact
      tags: [store]
      x-role: keys
      summary: Apply several v2 writes atomically
      description: >-
        Applies all writes in order if every condition holds, or else none. At most 100 conditions and writes. Needs
        write permission on each written key, and read permission on the keys of conditions and leases.
        The fields work as in the keys API, and watchers see one event per write. A condition needs at least one of
        prevExist, prevValue and prevIndex. Any write that renews a lease renews all its keys, and they expire when
        it is deleted or runs out. A write without `lease` detaches a key from its lease, except a PUT to
        /v2/keys with prevIndex and keepLease=true.
      security: [{}, {user: []}, {grant: []}]
      requestBody: {required: true, content: {application/json: {schema: {$ref: '#/components/schemas/Transaction'}}}}
      responses:
        '200':
          description: OK
          content:
            application/json:
              schema:
                type: object
                required: [index, events]
                properties:
                  index: {type: integer, description: The index of the last write.}
                  events: {type: array, items: {$ref: '#/components/schemas/Event'}, description: One for each write.}
        '400':
          description: The request is invalid.
          content: {application/json: {schema: {$ref: '#/components/schemas/KeysError'}}}
        '403':
          description: A key is a directory, or a directory is not empty.
          content: {application/json: {schema: {$ref: '#/components/schemas/KeysError'}}}
        '404':
          description: A key does not exist (100).
          content: {application/json: {schema: {$ref: '#/components/schemas/KeysError'}}}
        '412':
          description: A comparison failed (101), or a key exists (105).
          content: {application/json: {schema: {$ref: '#/components/schemas/KeysError'}}}
        '415':
          description: The content type is not application/json.
          content: {application/json: {schema: {$ref: '#/components/schemas/StoreError'}}}
        default: {$ref: '#/components/responses/StoreError'}

  /berth/backup:
    servers: *store
    get:
      operationId: getBackup
      tags: [store]
      x-role: admin
      summary: Stream a backup for `berth restore`
      description: A member streams at most two at a time.
      security: [{}, {user: []}, {grant: []}]
      parameters:
        - name: stale
          in: query
          schema: {type: boolean}
          description: Takes this member's state, without a quorum.
      responses:
        '200': {description: OK, content: {application/octet-stream: {}}}
        '400':
          description: A parameter is unknown.
          content: {application/json: {schema: {$ref: '#/components/schemas/StoreError'}}}
        default: {$ref: '#/components/responses/StoreError'}

  /berth/members:
    servers: *store
    get:
      operationId: listMembers
      tags: [store]
      x-role: read-only
      summary: List the members with their roles
      security: [{}, {user: []}, {grant: []}]
      responses:
        '200':
          description: OK
          content:
            application/json:
              schema:
                type: object
                required: [members]
                properties:
                  members: {type: array, items: {$ref: '#/components/schemas/Member'}}
        default: {$ref: '#/components/responses/StoreError'}

  /berth/hosts:
    servers: &both
      - {url: 'http://localhost'}
      - {url: 'http://127.0.0.1:2379'}
      - url: 'https://{host}:{port}'
        description: With a grant.
        variables: {host: {default: localhost}, port: {default: '3377', enum: ['3377', '3379']}}
    get:
      operationId: listHosts
      tags: [engine, store]
      x-role: read-only
      summary: List the hosts
      security: [{}, {user: []}, {grant: []}]
      responses:
        '200':
          description: >-
            The engine responds with an array, which is empty outside a cluster. The store responds with an object,
            or outside a cluster with 404.
          content:
            application/json:
              schema:
                oneOf:
                  - {type: array, items: {$ref: '#/components/schemas/HostStatus'}}
                  - {$ref: '#/components/schemas/HostsWithContainers'}
        default: {$ref: '#/components/responses/EngineError'}

  /berth/problems:
    servers: *both
    get:
      operationId: listProblems
      tags: [engine, store]
      x-role: read-only
      summary: List what needs a person, as `berth status` does
      description: >-
        A host without a cluster lists its own problems, and so do a store and an engine that run alone. At a gateway's
        client port, a member responds.
      security: [{}, {user: []}, {grant: []}]
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/ProblemList'}}}}
        default: {$ref: '#/components/responses/EngineError'}

  /berth/history:
    servers: *both
    get:
      operationId: getHistory
      tags: [engine, store]
      x-role: read-only
      summary: List what has happened, as all hosts that respond remember it
      security: [{}, {user: []}, {grant: []}]
      parameters:
        - {name: since, in: query, schema: {type: integer}, description: Unix seconds. By default all that is kept.}
        - {name: until, in: query, schema: {type: integer}, description: Unix seconds. Only on the engine.}
        - name: sparse
          in: query
          schema: {type: boolean}
          description: Leaves out runs of jobs, kills for memory and the proxy's errors. Only on the engine.
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/Timeline'}}}}
        '400': {$ref: '#/components/responses/Rejected'}
        '404':
          description: A store or an engine that runs alone keeps no history.
          content: {application/json: {schema: {$ref: '#/components/schemas/Error'}}}
        default: {$ref: '#/components/responses/EngineError'}

  /berth/usage:
    get:
      operationId: getRecordedUsage
      tags: [engine]
      x-role: read-only
      summary: Get what hosts, services and containers have used, from all hosts that respond
      parameters:
        - {name: since, in: query, schema: {type: integer}, description: Unix seconds. By default all that is kept.}
        - {name: until, in: query, schema: {type: integer}, description: Unix seconds. By default now.}
        - name: rows
          in: query
          schema: {type: integer, maximum: 4464}
          description: At most this many for each series. Without it there are only totals. It needs `name` or `project`.
        - {name: kind, in: query, schema: {type: string, enum: [host, service, container]}}
        - {name: name, in: query, schema: {type: string}, description: 'Of a host, service, container or HTTPS route.'}
        - {name: project, in: query, schema: {type: string}}
        - {name: service, in: query, schema: {type: string}, description: Its name within `project`.}
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/UsageReport'}}}}
        '400': {$ref: '#/components/responses/Rejected'}
        default: {$ref: '#/components/responses/EngineError'}

  /berth/hosts/usage/{kind}/{name}/{seconds}:
    servers: *store
    get:
      operationId: getUsageChart
      tags: [store]
      x-role: read-only
      summary: The same as /berth/usage with 400 rows, for the web UI
      security: [{}, {user: []}, {grant: []}]
      parameters:
        - {name: kind, in: path, required: true, schema: {type: string, enum: [host, service, container]}}
        - {name: name, in: path, required: true, schema: {type: string}}
        - {name: seconds, in: path, required: true, schema: {type: integer}, description: The time up to now.}
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/UsageReport'}}}}
        '404': {$ref: '#/components/responses/NoData'}
        default: {$ref: '#/components/responses/StoreError'}

  /berth/hosts/marks/{since}:
    servers: *store
    get:
      operationId: getChartMarks
      tags: [store]
      x-role: read-only
      summary: The same as /berth/history with `sparse`, for the web UI
      security: [{}, {user: []}, {grant: []}]
      parameters:
        - {name: since, in: path, required: true, schema: {type: integer}, description: Unix seconds.}
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/Timeline'}}}}
        '404': {$ref: '#/components/responses/NoData'}
        default: {$ref: '#/components/responses/StoreError'}

  /berth/hosts/problems:
    servers: *store
    get:
      operationId: getProblemOverview
      tags: [store]
      x-role: read-only
      summary: The same as /berth/problems, for the web UI
      security: [{}, {user: []}, {grant: []}]
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/ProblemList'}}}}
        default: {$ref: '#/components/responses/StoreError'}

  /berth/hosts/history/{since}:
    servers: *store
    get:
      operationId: getHistoryOverview
      tags: [store]
      x-role: read-only
      summary: The same as /berth/history, for the web UI
      security: [{}, {user: []}, {grant: []}]
      parameters:
        - {name: since, in: path, required: true, schema: {type: integer}, description: Unix seconds.}
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/Timeline'}}}}
        '404': {$ref: '#/components/responses/NoData'}
        default: {$ref: '#/components/responses/StoreError'}

  /berth/hosts/summary:
    servers: *store
    get:
      operationId: getSummary
      tags: [store]
      x-role: read-only
      summary: Get the problems, hosts and network that the web UI shows
      security: [{}, {user: []}, {grant: []}]
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/Summary'}}}}
        '404': {$ref: '#/components/responses/NoData'}
        default: {$ref: '#/components/responses/StoreError'}

  /berth/hosts/backups:
    servers: *store
    get:
      operationId: getBackupOverview
      tags: [store]
      x-role: read-only
      summary: Get the state of the backups; paths and errors need a user or a grant
      security: [{}, {user: []}, {grant: []}]
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/BackupReport'}}}}
        '404': {$ref: '#/components/responses/NoData'}
        default: {$ref: '#/components/responses/StoreError'}

  /berth/hosts/https:
    servers: *store
    get:
      operationId: getHttpsOverview
      tags: [store]
      x-role: read-only
      summary: Get the state of the HTTPS routes; the setting and quoted errors need a user or a grant
      security: [{}, {user: []}, {grant: []}]
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/HttpsReport'}}}}
        '404': {$ref: '#/components/responses/NoData'}
        default: {$ref: '#/components/responses/StoreError'}

  /berth/hosts/stacks:
    servers: *store
    get:
      operationId: listServices
      tags: [store]
      x-role: read-only
      summary: List all services and jobs
      security: [{}, {user: []}, {grant: []}]
      responses:
        '200':
          description: OK
          content: {application/json: {schema: {type: array, items: {$ref: '#/components/schemas/Service'}}}}
        '404': {$ref: '#/components/responses/NoData'}
        default: {$ref: '#/components/responses/StoreError'}

  /berth/hosts/overview:
    servers: *store
    get:
      operationId: getStackOverviews
      tags: [store]
      x-role: read-only
      summary: List each stack's release and backups
      security: [{}, {user: []}, {grant: []}]
      responses:
        '200':
          description: OK
          content: {application/json: {schema: {type: array, items: {$ref: '#/components/schemas/StackOverview'}}}}
        '404': {$ref: '#/components/responses/NoData'}
        default: {$ref: '#/components/responses/StoreError'}

  /berth/hosts/stacks/{name}/releases:
    servers: *store
    get:
      operationId: getReleaseOverview
      tags: [store]
      x-role: read-only
      summary: List a stack's releases; `who` needs a grant or root
      security: [{}, {user: []}, {grant: []}]
      parameters:
        - {name: name, in: path, required: true, schema: {type: string}, description: The stack.}
      responses:
        '200':
          description: OK
          content: {application/json: {schema: {$ref: '#/components/schemas/Releases'}}}
        '404': {$ref: '#/components/responses/NoData'}
        default: {$ref: '#/components/responses/StoreError'}

  /berth/hosts/services/{name}/usage:
    servers: *store
    get:
      operationId: getUsage
      tags: [store]
      x-role: read-only
      summary: Measure up to 100 running tasks of a service
      security: [{}, {user: []}, {grant: []}]
      parameters:
        - {name: name, in: path, required: true, schema: {type: string}, description: Such as shop_web.}
      responses:
        '200':
          description: OK
          content: {application/json: {schema: {type: array, items: {$ref: '#/components/schemas/Usage'}}}}
        '404': {$ref: '#/components/responses/NoData'}
        default: {$ref: '#/components/responses/StoreError'}

  /berth/hosts/containers:
    servers: *store
    get:
      operationId: listContainers
      tags: [store]
      x-role: read-only
      summary: List the containers of all hosts
      security: [{}, {user: []}, {grant: []}]
      responses:
        '200':
          description: OK
          content: {application/json: {schema: {type: array, items: {$ref: '#/components/schemas/Container'}}}}
        '404': {$ref: '#/components/responses/NoData'}
        default: {$ref: '#/components/responses/StoreError'}

  /berth/hosts/containers/{id}:
    servers: *store
    get:
      operationId: getContainer
      tags: [store]
      x-role: read-only
      summary: Get a container with its placement and moves
      security: [{}, {user: []}, {grant: []}]
      parameters:
        - {name: id, in: path, required: true, schema: {type: string}, description: A container's full or short ID.}
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/Container'}}}}
        '404': {$ref: '#/components/responses/NoData'}
        default: {$ref: '#/components/responses/StoreError'}

  /berth/hosts/{host}/logs/{id}:
    servers: *store
    get:
      operationId: getLog
      tags: [store]
      x-role: read-only
      summary: Get the last 500 lines of a container's log
      description: Each line starts with its time. Without a grant, this is 404 until authentication is enabled.
      security: [{}, {user: []}, {grant: []}]
      parameters:
        - {name: host, in: path, required: true, schema: {type: string}, description: The host's ID.}
        - {name: id, in: path, required: true, schema: {type: string}, description: A container's full ID.}
      responses:
        '200': {description: OK, content: {text/plain: {}}}
        '404': {$ref: '#/components/responses/NoData'}
        default: {$ref: '#/components/responses/StoreError'}

  /berth/hosts/{host}/logs/{id}/{since}:
    servers: *store
    get:
      operationId: getLogSince
      tags: [store]
      x-role: read-only
      summary: Get at most the last 500 lines of a log since a time
      description: Each line starts with its time. Without a grant, this is 404 until authentication is enabled.
      security: [{}, {user: []}, {grant: []}]
      parameters:
        - {name: host, in: path, required: true, schema: {type: string}, description: The host's ID.}
        - {name: id, in: path, required: true, schema: {type: string}, description: A container's full ID.}
        - {name: since, in: path, required: true, schema: {type: string}, description: Unix seconds.}
      responses:
        '200': {description: OK, content: {text/plain: {}}}
        '404': {$ref: '#/components/responses/NoData'}
        default: {$ref: '#/components/responses/StoreError'}

  /berth/hosts/{host}/health:
    servers: *store
    get:
      operationId: getMemberHealth
      tags: [store]
      x-role: read-only
      summary: Check the member on a host
      security: [{}, {user: []}, {grant: []}]
      parameters:
        - {name: host, in: path, required: true, schema: {type: string}, description: The host's name.}
      responses:
        '200':
          description: OK
          content:
            application/json:
              schema:
                type: object
                required: [health]
                properties:
                  health: {type: string, enum: ['true', 'false', unknown]}
        '404': {$ref: '#/components/responses/NoData'}
        default: {$ref: '#/components/responses/StoreError'}

  /berth/hosts/{host}:
    post:
      operationId: changeHost
      tags: [engine]
      x-role: admin
      summary: Change a host's availability or labels
      parameters:
        - {name: host, in: path, required: true, schema: {type: string}, description: A name or ID.}
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              properties:
                availability: {type: string, enum: [active, pause, drain]}
                labels:
                  type: object
                  additionalProperties: {type: [string, 'null']}
                  description: Null removes a label.
      responses:
        '200': {$ref: '#/components/responses/Done'}
        '400': {$ref: '#/components/responses/Rejected'}
        '404': {$ref: '#/components/responses/NotFound'}
        '409': {$ref: '#/components/responses/Conflict'}
        default: {$ref: '#/components/responses/EngineError'}

  /berth/placements:
    get:
      operationId: listPlacements
      tags: [engine]
      x-role: read-only
      summary: Explain where each placed container and slot is
      responses:
        '200':
          description: Empty outside a cluster.
          content: {application/json: {schema: {type: array, items: {$ref: '#/components/schemas/Placement'}}}}
        default: {$ref: '#/components/responses/EngineError'}

  /berth/placements/{name}:
    get:
      operationId: getPlacement
      tags: [engine]
      x-role: read-only
      summary: Explain one container, slot or service (`berth why`)
      parameters:
        - name: name
          in: path
          required: true
          schema: {type: string}
          description: A name, or at least 12 digits of an ID.
      responses:
        '200':
          description: Empty if nothing has that name.
          content: {application/json: {schema: {type: array, items: {$ref: '#/components/schemas/Placement'}}}}
        default: {$ref: '#/components/responses/EngineError'}

  /berth/strategy:
    post:
      operationId: setStrategy
      tags: [engine]
      x-role: admin
      summary: Set the placement strategy
      requestBody: {required: true, content: {application/json: {schema: {type: string, enum: [spread, binpack]}}}}
      responses:
        '200': {$ref: '#/components/responses/Done'}
        '400': {$ref: '#/components/responses/Rejected'}
        default: {$ref: '#/components/responses/EngineError'}

  /berth/logging:
    post:
      operationId: setLogOptions
      tags: [engine]
      x-role: admin
      summary: Replace the default log options of new containers and tasks
      requestBody:
        required: true
        content: {application/json: {schema: {type: object, additionalProperties: {type: string}}}}
      responses:
        '200': {$ref: '#/components/responses/Done'}
        '400': {$ref: '#/components/responses/Rejected'}
        default: {$ref: '#/components/responses/EngineError'}

  /berth/alerts:
    get:
      operationId: getAlerts
      tags: [engine]
      x-role: admin
      summary: Get the setting of alerts and heartbeats, and whether they arrive
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/AlertStatus'}}}}
        default: {$ref: '#/components/responses/EngineError'}
    post:
      operationId: setAlerts
      tags: [engine]
      x-role: admin
      summary: Change that setting, and test each new URL
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              description: A missing field stays as it is, and an empty URL is unset.
              properties:
                notify_url: {type: string, description: Where alerts are posted.}
                notify_format: {$ref: '#/components/schemas/AlertFormat'}
                heartbeat_url: {type: string, description: What is fetched every minute while the cluster has quorum.}
                notify_details: {type: boolean, description: Whether alerts quote logs and errors.}
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/AlertStatus'}}}}
        '400': {$ref: '#/components/responses/Rejected'}
        '409': {$ref: '#/components/responses/Conflict'}
        default: {$ref: '#/components/responses/EngineError'}

  /berth/unreadable:
    get:
      operationId: listUnreadableDocuments
      tags: [engine]
      x-role: admin
      summary: List the cluster's documents that cannot be parsed
      responses:
        '200':
          description: OK
          content:
            application/json: {schema: {type: array, items: {$ref: '#/components/schemas/UnreadableDocument'}}}
        default: {$ref: '#/components/responses/EngineError'}

  /berth/unreadable/document:
    get:
      operationId: getUnreadableDocument
      tags: [engine]
      x-role: admin
      summary: Get one of them with its text
      parameters:
        - {name: key, in: query, required: true, schema: {type: string}, description: As the list has it.}
      responses:
        '200':
          description: OK
          content: {application/json: {schema: {$ref: '#/components/schemas/UnreadableDocument'}}}
        '400': {$ref: '#/components/responses/Rejected'}
        '404': {$ref: '#/components/responses/NotFound'}
        default: {$ref: '#/components/responses/EngineError'}
    post:
      operationId: replaceUnreadableDocument
      tags: [engine]
      x-role: admin
      summary: Replace it with a text that can be parsed
      parameters:
        - {name: key, in: query, required: true, schema: {type: string}, description: As the list has it.}
      requestBody:
        required: true
        content:
          application/json:
            schema: {type: object, required: [text], properties: {text: {type: string}}}
      responses:
        '200': {$ref: '#/components/responses/Done'}
        '400': {$ref: '#/components/responses/Rejected'}
        '404': {$ref: '#/components/responses/NotFound'}
        default: {$ref: '#/components/responses/EngineError'}
    delete:
      operationId: deleteUnreadableDocument
      tags: [engine]
      x-role: admin
      summary: Delete it
      parameters:
        - {name: key, in: query, required: true, schema: {type: string}, description: As the list has it.}
      responses:
        '200': {$ref: '#/components/responses/Done'}
        '400': {$ref: '#/components/responses/Rejected'}
        '404': {$ref: '#/components/responses/NotFound'}
        '409': {$ref: '#/components/responses/Conflict'}
        default: {$ref: '#/components/responses/EngineError'}

  /berth/logs:
    get:
      operationId: searchLogs
      tags: [engine]
      x-role: read-only
      summary: Search the logs of all containers and ended tasks, on all hosts that respond
      parameters:
        - {name: since, in: query, schema: {type: integer}, description: Unix nanoseconds.}
        - {name: until, in: query, schema: {type: integer}, description: Unix nanoseconds.}
        - {name: grep, in: query, schema: {type: string}, description: A text that the lines contain.}
        - {name: ignore_case, in: query, schema: {type: boolean}}
        - {name: tail, in: query, schema: {type: integer}, description: Only this many of the newest matches.}
        - {name: local, in: query, schema: {type: boolean}, description: Only this host's.}
      responses:
        '200':
          description: OK
          content:
            application/json:
              schema:
                type: object
                required: [lines]
                properties:
                  lines:
                    type: array
                    description: The newest 8 MiB, from the oldest.
                    items:
                      type: object
                      required: [time, host, container, is_stderr, text]
                      properties:
                        time: {type: integer, description: Unix nanoseconds.}
                        host: {type: string}
                        container: {type: string}
                        is_stderr: {type: boolean}
                        text: {type: string}
                  truncated_until: {type: integer, description: Matches up to this time were left out.}
                  notices: {type: array, items: {type: string}, description: What could not be searched.}
        '400': {$ref: '#/components/responses/Rejected'}
        default: {$ref: '#/components/responses/EngineError'}

  /berth/logs/{service}:
    get:
      operationId: getKeptLogs
      tags: [engine]
      x-role: read-only
      summary: Get the logs of a service's tasks whose containers were removed, from all hosts and by time
      parameters:
        - {name: service, in: path, required: true, schema: {type: string}, description: A name or ID.}
        - {name: since, in: query, schema: {type: string}, description: Unix seconds or RFC 3339.}
        - {name: until, in: query, schema: {type: string}, description: Unix seconds or RFC 3339.}
        - {name: tail, in: query, schema: {type: integer}, description: The number of lines for each task.}
        - {name: task, in: query, schema: {type: string}, description: Only the task with this ID.}
        - {name: local, in: query, schema: {type: boolean}, description: Only this host's.}
      responses:
        '200':
          description: >-
            Each line is an object with one field. `line` has `host`, `task`, `slot`, `replica`, `time` in Unix
            nanoseconds, `is_stderr`, `details` and `text`. `notice` has `host`, and a `text` that says what is missing.
          content: {application/x-ndjson: {}}
        '400': {$ref: '#/components/responses/Rejected'}
        '404': {$ref: '#/components/responses/NotFound'}
        default: {$ref: '#/components/responses/EngineError'}

  /berth/moves:
    get:
      operationId: planMoves
      tags: [engine]
      x-role: read-only
      summary: List what `berth rebalance` would move
      parameters:
        - {name: skipped, in: query, schema: {type: boolean}, description: Respond with a MovePlan.}
      responses:
        '200':
          description: OK
          content:
            application/json:
              schema:
                oneOf:
                  - {type: array, items: {$ref: '#/components/schemas/Move'}}
                  - {$ref: '#/components/schemas/MovePlan'}
        default: {$ref: '#/components/responses/EngineError'}
    post:
      operationId: requestMove
      tags: [engine]
      x-role: admin
      summary: Ask the scheduler to move a container or slot
      requestBody: {required: true, content: {application/json: {schema: {$ref: '#/components/schemas/Move'}}}}
      responses:
        '200': {$ref: '#/components/responses/Done'}
        '400': {$ref: '#/components/responses/Rejected'}
        '404': {$ref: '#/components/responses/NotFound'}
        '409': {$ref: '#/components/responses/Conflict'}
        default: {$ref: '#/components/responses/EngineError'}

  /berth/stacks:
    get:
      operationId: listStacks
      tags: [engine]
      x-role: read-only
      summary: Get the state of all services and jobs
      parameters:
        - name: quorum
          in: query
          schema: {type: boolean}
          description: Fail without a majority, instead of reporting the last known state.
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/Stacks'}}}}
        default: {$ref: '#/components/responses/EngineError'}

  /berth/stacks/{name}:
    get:
      operationId: getStack
      tags: [engine]
      x-role: read-only
      summary: Get the state of one stack
      parameters:
        - {name: name, in: path, required: true, schema: {type: string}}
        - name: quorum
          in: query
          schema: {type: boolean}
          description: Fail without a majority, instead of reporting the last known state.
      responses:
        '200':
          description: An unknown stack has no services.
          content: {application/json: {schema: {$ref: '#/components/schemas/Stacks'}}}
        default: {$ref: '#/components/responses/EngineError'}

  /berth/stacks/{name}/protection:
    post:
      operationId: protectProject
      tags: [engine]
      x-role: admin
      summary: Refuse to remove a project's named volumes and its last service (`berth compose protect`)
      parameters:
        - {name: name, in: path, required: true, schema: {type: string}}
      responses:
        '200': {description: OK, content: {application/json: {schema: {type: 'null'}}}}
        '400': {$ref: '#/components/responses/Rejected'}
        '409': {$ref: '#/components/responses/Conflict'}
        default: {$ref: '#/components/responses/EngineError'}
    delete:
      operationId: unprotectProject
      tags: [engine]
      x-role: admin
      summary: End a project's protection, if it has one (`berth compose unprotect`)
      parameters:
        - {name: name, in: path, required: true, schema: {type: string}}
      responses:
        '200': {description: OK, content: {application/json: {schema: {type: 'null'}}}}
        default: {$ref: '#/components/responses/EngineError'}

  /berth/former/stacks:
    get:
      operationId: listFormerStacks
      tags: [engine]
      x-role: admin
      summary: List the projects of the cluster that this host has left
      responses:
        '200':
          description: Both lists are empty while the host is in a cluster.
          content:
            application/json:
              schema:
                type: object
                required: [protected, stacks]
                properties:
                  protected: {type: array, items: {type: string}}
                  stacks: {type: array, items: {type: string}}
        default: {$ref: '#/components/responses/EngineError'}

  /berth/backups/status:
    get:
      operationId: getBackupStatus
      tags: [engine]
      x-role: read-only
      summary: Get the state of the backups (`berth volume snapshots`)
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/BackupReport'}}}}
        default: {$ref: '#/components/responses/EngineError'}

  /berth/backups/snapshots:
    get:
      operationId: listSnapshots
      tags: [engine]
      x-role: read-only
      summary: List the complete snapshots in the repository, newest first, once for each volume
      parameters:
        - {name: volume, in: query, schema: {type: string}, description: 'Only this volume, or `(cluster)`.'}
      responses:
        '200':
          description: OK
          content: {application/json: {schema: {type: array, items: {$ref: '#/components/schemas/HistoryRow'}}}}
        '400': {$ref: '#/components/responses/Rejected'}
        '409': {$ref: '#/components/responses/Conflict'}
        default: {$ref: '#/components/responses/EngineError'}

  /berth/backups/forget:
    post:
      operationId: forgetSnapshots
      tags: [engine]
      x-role: admin
      summary: List or delete the snapshots of removed and superseded copies (`berth volume forget`)
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              properties:
                volume: {type: string}
                snapshot: {type: [string, 'null'], description: 'The beginning of one ID, also of a current copy.'}
                confirmed:
                  type: array
                  items: {type: string}
                  description: The IDs of an earlier response, in its order. Without any, nothing is deleted.
      responses:
        '200':
          description: OK
          content: {application/json: {schema: {type: array, items: {$ref: '#/components/schemas/HistoryRow'}}}}
        '400': {$ref: '#/components/responses/Rejected'}
        '409': {$ref: '#/components/responses/Conflict'}
        default: {$ref: '#/components/responses/EngineError'}

  /berth/stacks/{name}/forecast:
    post:
      operationId: forecastProject
      tags: [engine]
      x-role: deployer
      summary: Predict where a project runs and what each host's loss would stop, without writing or pulling
      parameters:
        - {name: name, in: path, required: true, schema: {type: string}}
        - name: running
          in: query
          schema: {type: string}
          description: Comma-separated short IDs of plain containers to treat as running.
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              description: An empty object asks about the project as it runs. For a stack's deploy, submit a dry run.
              properties:
                plain:
                  type: object
                  description: A deploy of plain containers.
                  properties:
                    networks: {type: array, items: {type: object}, description: Docker's create requests.}
                    volumes: {type: array, items: {type: object}, description: Docker's create requests.}
                    containers:
                      type: array
                      items:
                        type: object
                        properties:
                          name: {type: string}
                          request: {type: object, description: Docker's create request.}
                          replaces: {type: string, description: The ID of its predecessor.}
                    removed: {type: array, items: {type: string}, description: IDs of other containers to remove.}
                    started: {type: array, items: {type: string}, description: Names of containers to start.}
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/Forecast'}}}}
        '400': {$ref: '#/components/responses/Rejected'}
        '404': {$ref: '#/components/responses/NotFound'}
        '409': {$ref: '#/components/responses/Conflict'}
        default: {$ref: '#/components/responses/EngineError'}

  /berth/paths:
    post:
      operationId: probePaths
      tags: [engine]
      x-role: admin
      summary: Describe what this host has at the sources of bind mounts
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              description: By absolute path, a value as in PathQueries or a TreeQuery.
              additionalProperties:
                oneOf: [{type: [string, 'null']}, {$ref: '#/components/schemas/TreeQuery'}]
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/PathStates'}}}}
        '400': {$ref: '#/components/responses/Rejected'}
        default: {$ref: '#/components/responses/EngineError'}

  /berth/backups/setting:
    post:
      operationId: setBackups
      tags: [engine]
      x-role: admin
      summary: Set the backup repository, once every host has opened it
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              description: What is omitted stays, except that another location gets none of the old variables.
              properties:
                to: {type: string, description: 'The repository, which is created if it is missing, or `off`.'}
                key: {type: string}
                env:
                  type: object
                  additionalProperties: {type: string}
                  description: A variable that names a file has its contents here.
                keep: {$ref: '#/components/schemas/BackupKeep'}
      responses:
        '200':
          description: OK
          content:
            application/json:
              schema:
                type: object
                required: [location, is_on, keep, warnings]
                properties:
                  location: {type: string}
                  is_on: {type: boolean}
                  keep: {$ref: '#/components/schemas/BackupKeep'}
                  warnings: {type: array, items: {type: string}}
        '400': {$ref: '#/components/responses/Rejected'}
        '409': {$ref: '#/components/responses/Conflict'}
        default: {$ref: '#/components/responses/EngineError'}

  /berth/surveys:
    post:
      operationId: surveyHosts
      tags: [engine]
      x-role: deployer
      summary: Describe what each host has at these paths, and which constraints exclude it
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              properties:
                paths: {$ref: '#/components/schemas/PathQueries'}
                constraints: {type: array, items: {type: string}}
                trees: {type: object, additionalProperties: {$ref: '#/components/schemas/TreeQuery'}}
      responses:
        '200':
          description: A host that is down has no paths.
          content:
            application/json:
              schema:
                type: array
                items:
                  type: object
                  required: [id, name, former_ids, is_available, unmet, paths]
                  properties:
                    id: {type: string}
                    name: {type: string}
                    former_ids: {type: array, items: {type: string}}
                    is_available: {type: boolean}
                    unmet: {type: array, items: {type: string}}
                    paths: {$ref: '#/components/schemas/PathStates'}
        '400': {$ref: '#/components/responses/Rejected'}
        default: {$ref: '#/components/responses/EngineError'}

  /berth/binds/{name}:
    post:
      operationId: storeBinds
      tags: [engine]
      x-role: deployer
      summary: Replace the record of a Compose project's binds, or delete it with an empty one
      parameters:
        - {name: name, in: path, required: true, schema: {type: string}}
      requestBody:
        required: true
        content: {application/json: {schema: {$ref: '#/components/schemas/BindRecord'}}}
      responses:
        '200': {description: OK, content: {application/json: {schema: {type: object}}}}
        '400': {$ref: '#/components/responses/Rejected'}
        default: {$ref: '#/components/responses/EngineError'}

  /berth/binds/{name}/local:
    get:
      operationId: getLocalBinds
      tags: [engine]
      x-role: deployer
      summary: Read the record of the binds of a Compose project that runs on this engine alone
      parameters:
        - {name: name, in: path, required: true, schema: {type: string}}
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/BindRecord'}}}}
        default: {$ref: '#/components/responses/EngineError'}
    post:
      operationId: storeLocalBinds
      tags: [engine]
      x-role: admin
      summary: Replace this engine's record of a project's binds, or delete it with an empty one
      parameters:
        - {name: name, in: path, required: true, schema: {type: string}}
      requestBody:
        required: true
        content: {application/json: {schema: {$ref: '#/components/schemas/BindRecord'}}}
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/BindRecord'}}}}
        '400': {$ref: '#/components/responses/Rejected'}
        default: {$ref: '#/components/responses/EngineError'}

  /berth/services/{id}/stop:
    post:
      operationId: stopService
      tags: [engine]
      x-role: deployer
      summary: Have a service stop until its next start or deploy, without waiting
      parameters:
        - {name: id, in: path, required: true, schema: {type: string}, description: A name or ID.}
      responses:
        '200': {$ref: '#/components/responses/Done'}
        '404': {$ref: '#/components/responses/NotFound'}
        '409': {$ref: '#/components/responses/Conflict'}
        default: {$ref: '#/components/responses/EngineError'}

  /berth/services/{id}/start:
    post:
      operationId: startService
      tags: [engine]
      x-role: deployer
      summary: Have the stopped or failed replicas of a service start, without waiting
      parameters:
        - {name: id, in: path, required: true, schema: {type: string}, description: A name or ID.}
      responses:
        '200': {$ref: '#/components/responses/Done'}
        '404': {$ref: '#/components/responses/NotFound'}
        '409': {$ref: '#/components/responses/Conflict'}
        default: {$ref: '#/components/responses/EngineError'}

  /berth/services/{id}/run:
    post:
      operationId: runScheduledJob
      tags: [engine]
      x-role: deployer
      summary: Begin a run of a scheduled job now, without waiting
      parameters:
        - {name: id, in: path, required: true, schema: {type: string}, description: A name or ID.}
      responses:
        '200':
          description: The run has begun.
          content:
            application/json:
              schema:
                type: object
                required: [iteration]
                properties:
                  iteration: {type: integer, description: Identifies it among the service's `last_runs`.}
        '404': {$ref: '#/components/responses/NotFound'}
        '409': {$ref: '#/components/responses/Conflict'}
        default: {$ref: '#/components/responses/EngineError'}

  /berth/ui:
    get:
      operationId: getUiData
      tags: [engine]
      x-role: admin
      x-internal: true
      summary: Get a path below the store's /berth/hosts with all details, for berth ui
      parameters:
        - {name: path, in: query, schema: {type: string}, description: Such as summary.}
      responses:
        '200': {description: The document. A log is a string., content: {application/json: {}}}
        '404': {$ref: '#/components/responses/NotFound'}
        default: {$ref: '#/components/responses/EngineError'}

  /berth/releases/{stack}:
    get:
      operationId: listReleases
      tags: [engine]
      x-role: read-only
      summary: List the releases of a Compose stack
      parameters:
        - {name: stack, in: path, required: true, schema: {type: string}}
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/Releases'}}}}
        default: {$ref: '#/components/responses/EngineError'}

  /berth/deploys/{project}:
    get:
      operationId: listDeploys
      tags: [engine]
      x-role: read-only
      summary: List a project's unfinished deploys and the last that has ended, oldest first
      description: Among those that have ended, one with a ticket comes before any without.
      parameters:
        - {name: project, in: path, required: true, schema: {type: string}}
      responses:
        '200':
          description: OK
          content: {application/json: {schema: {type: array, items: {$ref: '#/components/schemas/Deploy'}}}}
        default: {$ref: '#/components/responses/EngineError'}
    post:
      operationId: submitDeploy
      tags: [engine]
      x-role: deployer
      summary: Submit a deploy, which the cluster accepts as a whole and then carries out
      description: >-
        After a 4xx, nothing has changed but perhaps a pulled image. A 409 with the reason `overtaken` means that a
        later command owns one of its services. After a 5xx or a lost response, submit it again with the same ID.
      parameters:
        - {name: project, in: path, required: true, schema: {type: string}}
      requestBody:
        required: true
        content: {application/json: {schema: {$ref: '#/components/schemas/Submission'}}}
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/Submitted'}}}}
        '400': {$ref: '#/components/responses/Rejected'}
        '404': {$ref: '#/components/responses/NotFound'}
        '409': {$ref: '#/components/responses/Conflict'}
        default: {$ref: '#/components/responses/EngineError'}

  /berth/deploys/{project}/{id}:
    get:
      operationId: getDeploy
      tags: [engine]
      x-role: read-only
      summary: Get or follow the progress of a deploy
      parameters:
        - {name: project, in: path, required: true, schema: {type: string}}
        - {name: id, in: path, required: true, schema: {type: string}, description: As in its submission.}
        - {name: follow, in: query, schema: {type: boolean}, description: Stream it until it has ended.}
      responses:
        '200':
          description: >-
            A stream has a line of JSON for each change, and an empty line after 5 s without one. After the first line,
            `steps` has only those that have changed. If it closes before the deploy has ended, request it again.
            Closing it cancels nothing.
          content:
            application/json: {schema: {$ref: '#/components/schemas/Deploy'}}
            application/x-ndjson: {}
        '404': {$ref: '#/components/responses/NotFound'}
        default: {$ref: '#/components/responses/EngineError'}

  /berth/deploys/{project}/{id}/cancel:
    post:
      operationId: cancelDeploy
      tags: [engine]
      x-role: deployer
      summary: Let the steps that have begun finish, and begin no other
      description: An unknown ID gets a cancelled result, so that no submission with it is accepted for an hour.
      parameters:
        - {name: project, in: path, required: true, schema: {type: string}}
        - {name: id, in: path, required: true, schema: {type: string}, description: As in its submission.}
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/Deploy'}}}}
        '400': {$ref: '#/components/responses/Rejected'}
        '404': {$ref: '#/components/responses/NotFound'}
        '409': {$ref: '#/components/responses/Conflict'}
        default: {$ref: '#/components/responses/EngineError'}

  /berth/deploys/{project}/{id}/promote:
    post:
      operationId: promoteDeploy
      tags: [engine]
      x-role: deployer
      summary: Give the remaining replicas the release that the canaries run
      parameters:
        - {name: project, in: path, required: true, schema: {type: string}}
        - {name: id, in: path, required: true, schema: {type: string}, description: As in its submission.}
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/Deploy'}}}}
        '400': {$ref: '#/components/responses/Rejected'}
        '404': {$ref: '#/components/responses/NotFound'}
        '409': {$ref: '#/components/responses/Conflict'}
        default: {$ref: '#/components/responses/EngineError'}

  /berth/drains/{host}:
    get:
      operationId: getDrain
      tags: [engine]
      x-role: read-only
      summary: Get the progress of a host's volume moves
      parameters:
        - {name: host, in: path, required: true, schema: {type: string}, description: A name or ID.}
        - {name: leftovers, in: query, schema: {type: boolean}, description: Respond with Leftovers.}
      responses:
        '200':
          description: OK
          content:
            application/json:
              schema: {anyOf: [{$ref: '#/components/schemas/Drain'}, {$ref: '#/components/schemas/Leftovers'}]}
        '404': {$ref: '#/components/responses/NotFound'}
        default: {$ref: '#/components/responses/EngineError'}
    post:
      operationId: startDrain
      tags: [engine]
      x-role: admin
      summary: Start to drain a host with its volumes (`berth drain --volumes`)
      parameters:
        - {name: host, in: path, required: true, schema: {type: string}, description: A name or ID.}
      responses:
        '200': {$ref: '#/components/responses/Done'}
        '404': {$ref: '#/components/responses/NotFound'}
        '409': {$ref: '#/components/responses/Conflict'}
        default: {$ref: '#/components/responses/EngineError'}

  /berth/copies/{name}/promote:
    post:
      operationId: promoteCopy
      tags: [engine]
      x-role: admin
      summary: Make an old copy the volume again (`berth volume promote`)
      parameters:
        - {name: name, in: path, required: true, schema: {type: string}, description: VOLUME.moved-ID}
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              properties:
                force: {type: boolean, description: Although a newer copy may exist.}
                replace: {type: boolean, description: Turn the current volume into an old copy first.}
      responses:
        '200':
          description: OK
          content:
            application/json:
              schema:
                type: object
                required: [volume, host, notes]
                properties:
                  volume: {type: string}
                  host: {type: string}
                  notes: {type: array, items: {type: string}}
                  remedies: {$ref: '#/components/schemas/Remedies'}
        '400': {$ref: '#/components/responses/Rejected'}
        '404': {$ref: '#/components/responses/NotFound'}
        '409': {$ref: '#/components/responses/Conflict'}
        default: {$ref: '#/components/responses/EngineError'}

  /berth/backups/plans:
    post:
      operationId: planRestores
      tags: [engine]
      x-role: admin
      summary: Plan a `berth volume restore`, without changing anything
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              additionalProperties: false
              properties:
                volume: {type: [string, 'null'], description: 'Without it, all lost volumes.'}
                snapshot: {type: [string, 'null'], description: The beginning of a snapshot's ID.}
                to: {type: [string, 'null'], description: The host that gets the volumes.}
                new_name: {type: [string, 'null']}
                is_alone: {type: boolean, description: Leave out the snapshot's other volumes.}
      responses:
        '200':
          description: OK
          content:
            application/json:
              schema:
                type: object
                required: [id, restores, notes, errors]
                properties:
                  id: {type: string}
                  restores: {type: array, items: {type: object}, description: Bodies for `startRestore`.}
                  notes: {type: array, items: {type: string}, description: What they will do.}
                  errors: {type: array, items: {type: string}, description: Why lost volumes are left out.}
                  remedies: {$ref: '#/components/schemas/Remedies'}
        '400': {$ref: '#/components/responses/Rejected'}
        '409': {$ref: '#/components/responses/Conflict'}
        default: {$ref: '#/components/responses/EngineError'}

  /berth/backups/restores:
    get:
      operationId: listRestores
      tags: [engine]
      x-role: read-only
      summary: List running and finished restores
      parameters:
        - {name: plan, in: query, schema: {type: string}, description: Only those of the plan with this ID.}
      responses:
        '200':
          description: OK
          content:
            application/json:
              schema:
                type: array
                items:
                  type: object
                  required: [id, volumes, host, phase, copied_bytes, total_bytes, error, old_copies]
                  properties:
                    id: {type: string}
                    volumes: {type: array, items: {type: string}}
                    host: {type: string}
                    phase: {type: string, enum: [downloading, downloaded, committed, arrived, followed, done, failed]}
                    copied_bytes: {type: integer}
                    total_bytes: {type: integer}
                    error: {type: string}
                    warning: {type: string, description: Why the repository has no entry about the restore.}
                    remedies: {$ref: '#/components/schemas/Remedies'}
                    old_copies:
                      type: array
                      items: {type: array, items: {type: string}}
                      description: Pairs of a name and its host. That of a bind is a path.
                    starting:
                      type: array
                      items: {type: string}
                      description: With `plan`, the services that are still starting on the restored data.
                    failing:
                      type: array
                      items: {type: string}
                      description: Likewise those that have failed, or cannot start.
        '400': {$ref: '#/components/responses/Rejected'}
        default: {$ref: '#/components/responses/EngineError'}
    post:
      operationId: startRestore
      tags: [engine]
      x-role: admin
      summary: Start one restore of a plan, unless the cluster has changed since
      requestBody:
        required: true
        content: {application/json: {schema: {type: object}}}
      responses:
        '200': {$ref: '#/components/responses/Done'}
        '400': {$ref: '#/components/responses/Rejected'}
        '409': {$ref: '#/components/responses/Conflict'}
        default: {$ref: '#/components/responses/EngineError'}

  /berth/backups/restores/{name}:
    delete:
      operationId: cancelRestore
      tags: [engine]
      x-role: admin
      summary: End a volume's restore while it is downloading
      parameters:
        - {name: name, in: path, required: true, schema: {type: string}}
        - {name: source, in: query, schema: {type: string}, description: A bind's path. It overrides `name`.}
      responses:
        '200': {$ref: '#/components/responses/Done'}
        '400': {$ref: '#/components/responses/Rejected'}
        '409': {$ref: '#/components/responses/Conflict'}
        default: {$ref: '#/components/responses/EngineError'}

  /berth/backups/jobs:
    post:
      operationId: startBackup
      tags: [engine]
      x-role: admin
      summary: Take snapshots now (`berth volume backup`)
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              required: [volumes]
              properties:
                volumes: {type: array, items: {type: string}, description: 'Names or `(cluster)`; empty for all volumes.'}
      responses:
        '200':
          description: OK
          content:
            application/json:
              schema:
                type: object
                required: [id, volumes]
                properties:
                  id: {type: string}
                  volumes: {type: array, items: {$ref: '#/components/schemas/SaveStatus'}}
                  remedies: {$ref: '#/components/schemas/Remedies'}
        '400': {$ref: '#/components/responses/Rejected'}
        '409': {$ref: '#/components/responses/Conflict'}
        default: {$ref: '#/components/responses/EngineError'}

  /berth/backups/jobs/{id}:
    post:
      operationId: startLocalBackup
      tags: [engine]
      x-role: admin
      x-internal: true
      summary: 'Internal: take snapshots on this host'
      parameters:
        - {name: id, in: path, required: true, schema: {type: string}}
      responses:
        default: {description: Unspecified.}

  /berth/backups/jobs/{id}/{host}:
    get:
      operationId: getBackupProgress
      tags: [engine]
      x-role: admin
      summary: Get one host's part of a manual backup, until its daemon restarts
      parameters:
        - {name: id, in: path, required: true, schema: {type: string}}
        - {name: host, in: path, required: true, schema: {type: string}}
      responses:
        '200':
          description: OK
          content:
            application/json:
              schema: {type: array, items: {$ref: '#/components/schemas/SaveStatus'}}
        '400': {$ref: '#/components/responses/Rejected'}
        '404': {$ref: '#/components/responses/NotFound'}
        '409': {$ref: '#/components/responses/Conflict'}
        default: {$ref: '#/components/responses/EngineError'}

  /berth/backups/policies/{name}:
    get:
      operationId: getBackupPolicy
      tags: [engine]
      x-role: read-only
      summary: Get how a volume is backed up
      parameters:
        - {name: name, in: path, required: true, schema: {type: string}}
        - {name: source, in: query, schema: {type: string}, description: A bind's path. It overrides `name`.}
      responses:
        '200':
          description: OK
          content:
            application/json:
              schema: {$ref: '#/components/schemas/BackupPolicy'}
        '400': {$ref: '#/components/responses/Rejected'}
        '409': {$ref: '#/components/responses/Conflict'}
        default: {$ref: '#/components/responses/EngineError'}
    post:
      operationId: setBackupPolicy
      tags: [engine]
      x-role: admin
      summary: Change how a volume is backed up (`berth volume policy`)
      parameters:
        - {name: name, in: path, required: true, schema: {type: string}}
        - {name: source, in: query, schema: {type: string}, description: A bind's path. It overrides `name`.}
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              properties:
                mode: {enum: [pause, live, 'off', null]}
                every_secs: {type: [integer, 'null']}
                max_pause_ms: {type: [integer, 'null']}
                force: {type: boolean, description: Accept a volume that does not exist yet.}
      responses:
        '200':
          description: OK
          content:
            application/json:
              schema: {$ref: '#/components/schemas/BackupPolicy'}
        '400': {$ref: '#/components/responses/Rejected'}
        '409': {$ref: '#/components/responses/Conflict'}
        default: {$ref: '#/components/responses/EngineError'}

  /berth/abandonments:
    post:
      operationId: abandonVolume
      tags: [engine]
      x-role: admin
      summary: Give up what is recorded about a volume or bind (`berth volume abandon`)
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              required: [name]
              properties:
                name: {type: string, description: A volume's name or a bind's path.}
                host: {type: [string, 'null'], description: The host whose copy is lost.}
      responses:
        '200': {$ref: '#/components/responses/Done'}
        '400': {$ref: '#/components/responses/Rejected'}
        '404': {$ref: '#/components/responses/NotFound'}
        '409': {$ref: '#/components/responses/Conflict'}
        default: {$ref: '#/components/responses/EngineError'}

  /berth/network:
    get:
      operationId: getNetwork
      tags: [engine]
      x-role: read-only
      summary: Get the state of the cluster network
      parameters:
        - {name: probe, in: query, schema: {type: boolean}, description: Test all paths first.}
        - {name: host, in: query, schema: {type: string}, description: Describe only the host with this ID.}
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/Network'}}}}
        default: {$ref: '#/components/responses/EngineError'}
    post:
      operationId: setNetwork
      tags: [engine]
      x-role: admin
      summary: Set the mode and range of the cluster network
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              required: [mode]
              properties:
                mode: {type: string, enum: ['off', plain, encrypted]}
                range: {type: [string, 'null'], description: 'A CIDR. Without it, the range is kept or chosen.'}
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/Network'}}}}
        '400': {$ref: '#/components/responses/Rejected'}
        '409': {$ref: '#/components/responses/Conflict'}
        default: {$ref: '#/components/responses/EngineError'}

  /berth/network/path:
    get:
      operationId: explainPath
      tags: [engine]
      x-role: read-only
      summary: Explain whether one container reaches another
      parameters:
        - {name: from, in: query, required: true, schema: {type: string}, description: A name or ID.}
        - {name: to, in: query, required: true, schema: {type: string}, description: A name or ID.}
      responses:
        '200':
          description: OK
          content:
            application/json:
              schema:
                type: object
                required: [reachable, message]
                properties:
                  reachable: {type: boolean}
                  message: {type: string, description: 'The common network, or the first obstacle.'}
                  remedies: {$ref: '#/components/schemas/Remedies'}
        '400': {$ref: '#/components/responses/Rejected'}
        '404': {$ref: '#/components/responses/NotFound'}
        default: {$ref: '#/components/responses/EngineError'}

  /berth/https:
    get:
      operationId: getHttps
      tags: [engine]
      x-role: read-only
      summary: Get the state of the HTTPS routes, and their setting
      parameters:
        - {name: reasons, in: query, schema: {type: boolean}, description: Also ask every host for its proxy's reasons.}
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/HttpsReport'}}}}
        default: {$ref: '#/components/responses/EngineError'}
    post:
      operationId: setHttps
      tags: [engine]
      x-role: admin
      summary: Choose the CA of the HTTPS routes, and the peers that they trust
      description: A missing or null field stays as it is, and an empty one returns to its default.
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              properties:
                acme_directory: {type: [string, 'null']}
                acme_ca: {type: [string, 'null']}
                acme_email: {type: [string, 'null']}
                trust: {type: [array, 'null'], items: {type: string}}
      responses:
        '200': {$ref: '#/components/responses/Done'}
        '400': {$ref: '#/components/responses/Rejected'}
        '409': {$ref: '#/components/responses/Conflict'}
        default: {$ref: '#/components/responses/EngineError'}

  /berth/grants:
    get:
      operationId: listGrants
      tags: [engine]
      x-role: admin
      summary: List the grants
      responses:
        '200':
          description: OK
          content: {application/json: {schema: {type: array, items: {$ref: '#/components/schemas/Grant'}}}}
        default: {$ref: '#/components/responses/EngineError'}
    post:
      operationId: addGrant
      tags: [engine]
      x-role: admin
      summary: Admit a client certificate (`berth access grant`)
      requestBody: {required: true, content: {application/json: {schema: {$ref: '#/components/schemas/Grant'}}}}
      responses:
        '200':
          description: OK
          content:
            application/json:
              schema:
                type: object
                required: [ca, address, warnings]
                properties:
                  ca: {type: string, description: 'The cluster''s CA certificate, in PEM.'}
                  address: {type: string, description: This host's.}
                  other_addresses: {type: array, items: {type: string}, description: Those of up to four more hosts.}
                  warnings: {type: array, items: {type: string}}
        '400': {$ref: '#/components/responses/Rejected'}
        '409': {$ref: '#/components/responses/Conflict'}
        default: {$ref: '#/components/responses/EngineError'}

  /berth/grants/{name}:
    delete:
      operationId: revokeGrants
      tags: [engine]
      x-role: admin
      summary: Revoke all grants of a person
      parameters:
        - {name: name, in: path, required: true, schema: {type: string}}
      responses:
        '200':
          description: OK
          content:
            application/json:
              schema:
                type: object
                required: [warnings]
                properties:
                  warnings: {type: array, items: {type: string}}
        '404': {$ref: '#/components/responses/NotFound'}
        default: {$ref: '#/components/responses/EngineError'}

  /berth/access/containers:
    get:
      operationId: getContainerAccess
      tags: [engine]
      x-role: read-only
      summary: Get whether containers may use the keys API
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/ContainerAccess'}}}}
        default: {$ref: '#/components/responses/EngineError'}
    post:
      operationId: setContainerAccess
      tags: [engine]
      x-role: admin
      summary: Set whether containers may use the keys API
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              required: [enabled]
              properties:
                enabled: {type: boolean}
                force: {type: boolean, description: Although that exposes existing keys.}
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/ContainerAccess'}}}}
        '400': {$ref: '#/components/responses/Rejected'}
        '409': {$ref: '#/components/responses/Conflict'}
        default: {$ref: '#/components/responses/EngineError'}

  /berth/projects/{name}/keys:
    get:
      operationId: countProjectKeys
      tags: [engine]
      x-role: deployer
      summary: Count the keys under /projects/NAME
      parameters:
        - {name: name, in: path, required: true, schema: {type: string}}
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/KeyCount'}}}}
        '400': {$ref: '#/components/responses/Rejected'}
        default: {$ref: '#/components/responses/EngineError'}
    delete:
      operationId: deleteProjectKeys
      tags: [engine]
      x-role: deployer
      summary: Delete those keys, unless the project is protected or any host may have a part of it
      parameters:
        - {name: name, in: path, required: true, schema: {type: string}}
      responses:
        '200': {description: What was deleted, content: {application/json: {schema: {$ref: '#/components/schemas/KeyCount'}}}}
        '400': {$ref: '#/components/responses/Rejected'}
        '409': {$ref: '#/components/responses/Conflict'}
        default: {$ref: '#/components/responses/EngineError'}

  /berth/projects/{name}/names:
    get:
      operationId: getProjectNames
      tags: [engine]
      x-role: deployer
      summary: Show the names that a project owns, or null
      parameters:
        - {name: name, in: path, required: true, schema: {type: string}}
      responses:
        '200':
          description: OK
          content: {application/json: {schema: {oneOf: [{$ref: '#/components/schemas/ProjectNames'}, {type: 'null'}]}}}
        '400': {$ref: '#/components/responses/Rejected'}
        default: {$ref: '#/components/responses/EngineError'}
    post:
      operationId: setProjectNames
      tags: [engine]
      x-role: deployer
      summary: Replace the names that a project owns
      parameters:
        - {name: name, in: path, required: true, schema: {type: string}}
      requestBody:
        required: true
        content: {application/json: {schema: {$ref: '#/components/schemas/ProjectNames'}}}
      responses:
        '200': {description: OK, content: {application/json: {schema: {type: 'null'}}}}
        '400': {$ref: '#/components/responses/Rejected'}
        default: {$ref: '#/components/responses/EngineError'}
    delete:
      operationId: deleteProjectNames
      tags: [engine]
      x-role: deployer
      summary: Release a project's names, unless any host has a service or container of it
      parameters:
        - {name: name, in: path, required: true, schema: {type: string}}
      responses:
        '200': {description: OK, content: {application/json: {schema: {type: 'null'}}}}
        '400': {$ref: '#/components/responses/Rejected'}
        '409': {$ref: '#/components/responses/Conflict'}
        default: {$ref: '#/components/responses/EngineError'}

  /berth/authority:
    get:
      operationId: getSilenceAdvice
      tags: [engine]
      x-role: read-only
      summary: Explain why this host is cut off, as by a replaced CA
      responses:
        '200':
          description: >-
            The cause and its remedy, or null. It is an object if the request has `Accept: application/json`.
          content:
            application/json:
              schema:
                type: [string, object, 'null']
                required: [message]
                properties:
                  message: {type: string}
                  cause: {type: string, description: As in Error.}
                  remedies: {$ref: '#/components/schemas/Remedies'}
        default: {$ref: '#/components/responses/EngineError'}
    post:
      operationId: rotateCa
      tags: [engine]
      x-role: local
      summary: Replace the cluster's CA (`berth cluster rotate-ca`)
      responses:
        '200':
          description: The names of the hosts that were down and thus skipped.
          content: {application/json: {schema: {type: array, items: {type: string}}}}
        '400': {$ref: '#/components/responses/Rejected'}
        default: {$ref: '#/components/responses/EngineError'}

  /berth/quorum:
    get:
      operationId: planQuorum
      tags: [engine]
      x-role: admin
      summary: Show what restoring the quorum on this host would lose
      responses:
        '200':
          description: OK
          content:
            application/json:
              schema:
                type: object
                properties:
                  obstacle: {type: [string, 'null'], description: Why it would be refused. The lists are then empty.}
                  remedies: {$ref: '#/components/schemas/Remedies'}
                  survivors: {type: array, items: {type: string}}
                  silent_secs: {type: integer, description: The host has reached no majority for at least so long.}
                  last_backup: {type: [integer, 'null'], description: The Unix time of the latest one that it knows.}
                  lost:
                    type: array
                    items:
                      type: object
                      properties:
                        name: {type: string}
                        containers: {type: array, items: {type: string}}
                        volumes: {type: array, items: {type: string}}
                        can_follow: {type: boolean, description: False if its Berth cannot join the restored cluster.}
        default: {$ref: '#/components/responses/EngineError'}
    post:
      operationId: restoreQuorum
      tags: [engine]
      x-role: admin
      summary: Make this host the store's only member (`berth cluster restore-quorum`)
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              required: [survivors]
              properties:
                survivors: {type: array, items: {type: string}, description: The hosts that must still respond.}
      responses:
        '200':
          description: The quorum is restored. The body is null unless there are warnings.
          content:
            application/json:
              schema:
                type: [object, 'null']
                properties:
                  warnings: {type: array, items: {type: string}}
                  remedies: {$ref: '#/components/schemas/Remedies'}
        '400': {$ref: '#/components/responses/Rejected'}
        '409': {$ref: '#/components/responses/Conflict'}
        default: {$ref: '#/components/responses/EngineError'}

  /berth/takeover:
    post:
      operationId: keepCopy
      tags: [engine]
      x-role: admin
      summary: Let this clone take the place of its original (`berth cluster keep-copy`)
      responses:
        '200': {$ref: '#/components/responses/Done'}
        '409': {$ref: '#/components/responses/Conflict'}
        default: {$ref: '#/components/responses/EngineError'}

  /berth/machines:
    get:
      operationId: listMachines
      tags: [engine]
      x-role: admin
      summary: List the records of `berth machine`
      responses:
        '200':
          description: OK
          content: {application/json: {schema: {type: array, items: {$ref: '#/components/schemas/Machine'}}}}
        default: {$ref: '#/components/responses/EngineError'}
    post:
      operationId: addMachine
      tags: [engine]
      x-role: admin
      summary: Record a machine, without creating it
      requestBody: {required: true, content: {application/json: {schema: {$ref: '#/components/schemas/Machine'}}}}
      responses:
        '200': {$ref: '#/components/responses/Done'}
        '400': {$ref: '#/components/responses/Rejected'}
        '409': {$ref: '#/components/responses/Conflict'}
        default: {$ref: '#/components/responses/EngineError'}

  /berth/machines/{name}:
    delete:
      operationId: removeMachine
      tags: [engine]
      x-role: admin
      summary: Delete a machine's record, if it exists
      parameters:
        - {name: name, in: path, required: true, schema: {type: string}}
      responses:
        '200': {$ref: '#/components/responses/Done'}
        '400': {$ref: '#/components/responses/Rejected'}
        default: {$ref: '#/components/responses/EngineError'}

  /berth/client:
    get:
      operationId: getClient
      tags: [engine]
      x-role: read-only
      summary: Download the program that this host runs, for Linux on the host's architecture
      responses:
        '200': {description: OK, content: {application/octet-stream: {}}}
        default: {$ref: '#/components/responses/EngineError'}

  /berth/crashed:
    get:
      operationId: listCrashed
      tags: [engine]
      x-role: read-only
      summary: List this host's containers that exited with an error by themselves
      responses:
        '200': {description: Their IDs., content: {application/json: {schema: {type: array, items: {type: string}}}}}
        default: {$ref: '#/components/responses/EngineError'}

  /berth/feed:
    servers: *store
    get:
      operationId: openFeed
      tags: [store]
      x-role: host
      x-internal: true
      summary: 'Internal: stream a directory''s changes to a host'
      responses:
        default: {description: Unspecified.}

  /berth/feed/end:
    servers: *store
    get:
      operationId: getFeedEnd
      tags: [store]
      x-role: host
      x-internal: true
      summary: 'Internal: get the index at which a host''s copy is current'
      responses:
        default: {description: Unspecified.}

  /berth/backups/recovery:
    get:
      operationId: getRecoveryStep
      tags: [engine]
      x-role: admin
      x-internal: true
      summary: 'Internal: get the progress of `berth recover`'
      responses:
        default: {description: Unspecified.}
    post:
      operationId: recoverCluster
      tags: [engine]
      x-role: admin
      x-internal: true
      summary: 'Internal: create a cluster from a snapshot'
      responses:
        default: {description: Unspecified.}
    delete:
      operationId: confirmRecovery
      tags: [engine]
      x-role: admin
      x-internal: true
      summary: 'Internal: note that the report of a recovery was shown'
      responses:
        default: {description: Unspecified.}

  /berth/network/local:
    get:
      operationId: getLocalNetwork
      tags: [engine]
      x-role: read-only
      x-internal: true
      summary: 'Internal: get this host''s part of the network report'
      responses:
        default: {description: Unspecified.}

  /berth/https/local:
    get:
      operationId: getLocalHttpsReasons
      tags: [engine]
      x-role: read-only
      x-internal: true
      summary: 'Internal: get the reasons of this host''s proxy'
      responses:
        default: {description: Unspecified.}

  /berth/listeners/{id}:
    get:
      operationId: getListeners
      tags: [engine]
      x-role: deployer
      x-internal: true
      summary: 'Internal: get the ports on which a container or task accepts connections'
      parameters:
        - {name: id, in: path, required: true, schema: {type: string}}
      responses:
        default: {description: Unspecified.}
    post:
      operationId: recordListeners
      tags: [engine]
      x-role: deployer
      x-internal: true
      summary: 'Internal: get those ports, and keep them beyond the container''s stop'
      parameters:
        - {name: id, in: path, required: true, schema: {type: string}}
      responses:
        default: {description: Unspecified.}

  /berth/listeners/{id}/local:
    get:
      operationId: getLocalListeners
      tags: [engine]
      x-role: admin
      x-internal: true
      summary: 'Internal: get those ports of one of this host''s containers'
      parameters:
        - {name: id, in: path, required: true, schema: {type: string}}
      responses:
        default: {description: Unspecified.}
    post:
      operationId: recordLocalListeners
      tags: [engine]
      x-role: admin
      x-internal: true
      summary: 'Internal: get and keep those ports of one of this host''s containers'
      parameters:
        - {name: id, in: path, required: true, schema: {type: string}}
      responses:
        default: {description: Unspecified.}

  /berth/history/local:
    get:
      operationId: getLocalHistory
      tags: [engine]
      x-role: read-only
      x-internal: true
      summary: 'Internal: get this host''s part of the timeline'
      responses:
        default: {description: Unspecified.}

  /berth/usage/local:
    get:
      operationId: getLocalUsage
      tags: [engine]
      x-role: read-only
      x-internal: true
      summary: 'Internal: get this host''s part of the usage'
      responses:
        default: {description: Unspecified.}

  /berth/alerts/outage:
    get:
      operationId: getOutageAlert
      tags: [engine]
      x-role: admin
      x-internal: true
      summary: 'Internal: ask whether this host has sent the alert of a lost quorum'
      responses:
        default: {description: Unspecified.}

  /berth/registrations:
    get:
      operationId: listRegistrations
      tags: [engine]
      x-role: read-only
      x-internal: true
      summary: 'Internal: list the registrations of the caller''s projects'
      responses:
        default: {description: Unspecified.}

  /berth/access/exposure:
    get:
      operationId: getOpenKeys
      tags: [engine]
      x-role: admin
      x-internal: true
      summary: 'Internal: say whether this host serves keys to the network without authentication'
      responses:
        default: {description: Unspecified.}

  /berth/owned/{host}:
    get:
      operationId: getOwned
      tags: [engine]
      x-role: admin
      x-internal: true
      summary: 'Internal: list what services own on a host'
      parameters:
        - {name: host, in: path, required: true, schema: {type: string}}
      responses:
        default: {description: Unspecified.}

  /berth/certificates/{fingerprint}/warnings:
    get:
      operationId: awaitGrant
      tags: [engine]
      x-role: admin
      x-internal: true
      summary: 'Internal: wait until this host applies a grant or its revocation'
      parameters:
        - {name: fingerprint, in: path, required: true, schema: {type: string}}
      responses:
        default: {description: Unspecified.}

  /berth/order/numbers/{project}:
    post:
      operationId: takeNumber
      tags: [engine]
      x-role: deployer
      x-internal: true
      summary: 'Internal: give an up, rollback or down of a stack its number'
      parameters:
        - {name: project, in: path, required: true, schema: {type: string}}
      responses:
        default: {description: Unspecified.}

  /berth/copies/{name}/steps:
    post:
      operationId: runPromotionStep
      tags: [engine]
      x-role: admin
      x-internal: true
      summary: 'Internal: run one step of a promotion'
      parameters:
        - {name: name, in: path, required: true, schema: {type: string}}
      responses:
        default: {description: Unspecified.}

  /berth/abandonments/steps:
    post:
      operationId: runAbandonmentStep
      tags: [engine]
      x-role: admin
      x-internal: true
      summary: 'Internal: check or give up what this host has noted about data'
      responses:
        default: {description: Unspecified.}

  /berth/images/{stack}:
    get:
      operationId: listStackImages
      tags: [engine]
      x-role: deployer
      x-internal: true
      summary: "Internal: list the images of a stack's services and releases"
      parameters:
        - {name: stack, in: path, required: true, schema: {type: string}}
      responses:
        default: {description: Unspecified.}

  /berth/images/{stack}/remove:
    post:
      operationId: removeStackImages
      tags: [engine]
      x-role: deployer
      x-internal: true
      summary: 'Internal: remove the images of a removed stack from all hosts'
      parameters:
        - {name: stack, in: path, required: true, schema: {type: string}}
      responses:
        default: {description: Unspecified.}

  /berth/inspections:
    post:
      operationId: inspectVolumes
      tags: [engine]
      x-role: admin
      x-internal: true
      summary: 'Internal: find the disks and last writes of volumes on this host'
      responses:
        default: {description: Unspecified.}

  /berth/backups/probe:
    post:
      operationId: probeRepository
      tags: [engine]
      x-role: admin
      x-internal: true
      summary: 'Internal: open a backup repository on this host'
      responses:
        default: {description: Unspecified.}

  /berth/copies/{name}/creatable:
    get:
      operationId: checkCreatable
      tags: [engine]
      x-role: admin
      x-internal: true
      summary: 'Internal: check that a volume with an old copy may be created'
      parameters:
        - {name: name, in: path, required: true, schema: {type: string}}
      responses:
        default: {description: Unspecified.}

components:
  securitySchemes:
    user: {type: http, scheme: basic, description: A v2 user of the store.}
    grant: {type: mutualTLS, description: A certificate from `berth access grant`.}
  responses:
    Done: {description: The change is stored., content: {application/json: {schema: {type: 'null'}}}}
    Rejected:
      description: '`rejected`: the request is invalid.'
      content: {application/json: {schema: {$ref: '#/components/schemas/Error'}}}
    NotFound:
      description: '`not_found`: the object does not exist.'
      content: {application/json: {schema: {$ref: '#/components/schemas/Error'}}}
    Conflict:
      description: '`conflict`: the cluster''s state forbids the request.'
      content: {application/json: {schema: {$ref: '#/components/schemas/Error'}}}
    EngineError:
      description: >-
        403 if the grant does not allow the request. 503 with `no_cluster` outside a cluster, or with `unavailable`
        if it may succeed later. Otherwise `rejected` for 4xx, and `failed` for 5xx. After a 5xx, a change may or
        may not have happened.
      content: {application/json: {schema: {$ref: '#/components/schemas/Error'}}}
    NoData:
      description: The object does not exist, or the store belongs to no cluster of hosts.
      content: {application/json: {schema: {$ref: '#/components/schemas/StoreError'}}}
    StoreError:
      description: 401 without permission. 503 if the member cannot serve the request now.
      content:
        application/json:
          schema: {anyOf: [{$ref: '#/components/schemas/StoreError'}, {$ref: '#/components/schemas/KeysError'}]}
  schemas:
    Error:
      type: object
      required: [message]
      properties:
        message: {type: string, description: For people. Its wording may change.}
        code:
          type: string
          enum: [no_cluster, unavailable, not_found, conflict, rejected, failed]
          description: >-
            Missing for an unknown path, an oversized body, or a request that the caller's
            role forbids. Then use the status.
        cause:
          type: string
          description: >-
            Names the rule that has refused, such as `HolderSilent`, if it is one of the scheduler's. Names may be
            added, and a rule may get a more exact one.
        reason: {$ref: '#/components/schemas/Reason'}
        remedies: {$ref: '#/components/schemas/Remedies'}
    Reason:
      type: object
      description: >-
        What a text says, for programs. Missing if none acts on that text. Kinds may be added; treat an unknown one as
        `other`.
      required: [kind]
      properties:
        kind:
          type: string
          enum: [volume, no_host_fits, no_restart_policy, not_running, started_after_drain, host_was_silent, lost_host,
            lost_volume, image, retry, awaits_data, timed_out, task_failed, backups_fail, no_cluster, role_too_low,
            ordinary_user, overtaken, other]
        name: {type: string, description: 'With `volume`, the volume that keeps it on its host.'}
        host: {type: string, description: 'With `lost_host`, `lost_volume` and `image`, the host that it waits for.'}
        volume: {type: string, description: 'With `lost_volume`, the volume on that host.'}
        lacks_restart_policy: {type: boolean, description: 'With `lost_host`, nothing else keeps it there.'}
        task: {type: string, description: 'With `task_failed`, the start of the task''s ID.'}
    Remedies:
      type: array
      description: >-
        The commands that the texts of this object advise, where they stand in backticks. Missing if there are none.
      items:
        type: object
        required: [command]
        properties:
          command:
            type: string
            description: >-
              A line for a POSIX shell. Words in capitals are to be filled in. A first word `compose` stands for the
              command that selects the project.
          host:
            type: string
            description: The host in whose own shell it must run, or `HOST` for one of your choice.
    StoreError:
      type: object
      required: [message]
      properties:
        message: {type: string}
        reason: {$ref: '#/components/schemas/Reason'}
        remedies: {$ref: '#/components/schemas/Remedies'}
    KeysError:
      type: object
      required: [errorCode, message, index]
      properties:
        errorCode: {type: integer, description: As in etcd's v2 API.}
        message: {type: string}
        cause: {type: string, description: Usually the key.}
        index: {type: integer}
        reason: {$ref: '#/components/schemas/Reason'}
        remedies: {$ref: '#/components/schemas/Remedies'}
    Transaction:
      type: object
      required: [writes]
      properties:
        conditions: {type: array, items: {$ref: '#/components/schemas/Condition'}}
        writes:
          type: array
          items: {anyOf: [{$ref: '#/components/schemas/SetWrite'}, {$ref: '#/components/schemas/DeleteWrite'}]}
          description: At least one.
    Condition:
      type: object
      required: [key]
      properties:
        key: {type: string}
        prevExist: {type: boolean}
        prevValue: {type: string}
        prevIndex: {type: integer}
    SetWrite:
      type: object
      required: [action, key]
      properties:
        action: {type: string, enum: [set]}
        key: {type: string}
        value: {type: string}
        ttl: {type: integer, description: Seconds.}
        lease: {type: string, description: 'Instead of ttl, a key with a TTL with which this one expires.'}
        refresh: {type: boolean, description: Renews only the TTL.}
        dir: {type: boolean}
        prevExist: {type: boolean}
        prevValue: {type: string}
        prevIndex: {type: integer}
    DeleteWrite:
      type: object
      required: [action, key]
      properties:
        action: {type: string, enum: [delete]}
        key: {type: string}
        dir: {type: boolean}
        recursive: {type: boolean}
        prevValue: {type: string}
        prevIndex: {type: integer}
    Event:
      type: object
      required: [action, node]
      properties:
        action: {type: string}
        node: {$ref: '#/components/schemas/Node'}
        prevNode: {$ref: '#/components/schemas/Node'}
    Node:
      type: object
      required: [key, modifiedIndex, createdIndex]
      properties:
        key: {type: string}
        value: {type: string}
        dir: {type: boolean}
        expiration: {type: string, description: RFC 3339.}
        ttl: {type: integer}
        modifiedIndex: {type: integer}
        createdIndex: {type: integer}
    Member:
      type: object
      required: [id, name, peerURLs, clientURLs, isLeader, isLearner]
      properties:
        id: {type: string}
        name: {type: string}
        peerURLs: {type: array, items: {type: string}}
        clientURLs: {type: array, items: {type: string}}
        isLeader: {type: boolean}
        isLearner: {type: boolean, description: A learner does not vote.}
    Host:
      type: object
      required: [format, id, name, address, port, version, cpus, memory, is_member, since, labels, facts,
        takes_containers]
      properties:
        format: {type: integer}
        id: {type: string}
        name: {type: string}
        address: {type: string}
        port: {type: integer}
        version: {type: string}
        cpus: {type: integer}
        memory: {type: integer, description: Bytes.}
        is_member: {type: boolean, description: False for a gateway.}
        since: {type: integer, description: 'When it joined, in Unix seconds.'}
        labels: {type: object, additionalProperties: {type: string}, description: Those that it was started with.}
        facts: {type: object, additionalProperties: {type: string}, description: Built-in attributes for constraints.}
        takes_containers: {type: boolean}
    HostStatus:
      type: object
      required: [host, is_own, silent, running, containers, load, memory_free, has_vote, settings]
      properties:
        host: {$ref: '#/components/schemas/Host'}
        is_own: {type: boolean, description: Whether this host responded.}
        silent: {type: [integer, 'null'], description: 'Seconds since its last heartbeat, or null if it is up.'}
        running: {type: integer}
        containers: {type: integer}
        load: {type: number, description: The one-minute load average.}
        memory_free: {type: integer, description: Bytes.}
        has_vote: {type: [boolean, 'null'], description: Null if unknown.}
        settings: {$ref: '#/components/schemas/HostSettings'}
        disk: {oneOf: [{$ref: '#/components/schemas/DiskSpace'}, {type: 'null'}]}
        state:
          type: string
          enum: [ready, reachable, stopped, lost]
          description: Only in the summary. Without a majority, reachable replaces ready.
    HostSettings:
      type: object
      required: [availability, labels]
      properties:
        availability: {type: string, enum: [active, pause, drain]}
        labels: {type: object, additionalProperties: {type: string}}
    DiskSpace:
      type: object
      required: [free, total]
      properties:
        free: {type: integer, description: Bytes.}
        total: {type: integer, description: Bytes.}
    HostsWithContainers:
      type: object
      required: [hosts, logs]
      properties:
        hosts: {type: array, items: {$ref: '#/components/schemas/HostWithContainers'}}
        logs: {type: boolean, description: Whether the client may read logs.}
    HostWithContainers:
      type: object
      required: [row, list]
      properties:
        row: {$ref: '#/components/schemas/HostStatus'}
        list: {type: array, items: {$ref: '#/components/schemas/ListedContainer'}}
    ListedContainer:
      type: object
      required: [id, names, image, state, created, ports]
      properties:
        id: {type: string}
        names: {type: array, items: {type: string}}
        image: {type: string}
        state: {type: string}
        created: {type: integer, description: Unix seconds.}
        ports: {type: [array, 'null'], items: {type: object}, description: As in Docker's container list.}
    Summary:
      type: object
      required: [is_current, logs, hosts, problem_list, down_services, services, has_stacks, routes]
      properties:
        is_current: {type: boolean, description: 'If false, this is the last known state.'}
        logs: {type: boolean, description: Whether the client may read logs.}
        hosts: {type: array, items: {$ref: '#/components/schemas/HostStatus'}}
        problem_list: {$ref: '#/components/schemas/ProblemList'}
        down_services: {type: array, items: {type: string}, description: The names of the services that do not serve.}
        services: {type: array, items: {$ref: '#/components/schemas/ExpectedRegistration'}}
        has_stacks: {type: boolean, description: Whether any service or job exists.}
        network: {$ref: '#/components/schemas/Network', description: Missing while it is off.}
        routes: {type: array, items: {$ref: '#/components/schemas/HttpsRoute'}}
        remedies: {$ref: '#/components/schemas/Remedies'}
    ProblemList:
      type: object
      required: [problems, is_complete]
      properties:
        problems: {type: array, items: {$ref: '#/components/schemas/Problem'}, description: The serious ones first.}
        is_complete:
          type: boolean
          description: False without quorum, or if the engine does not respond. The list then has what the host observes.
        notes:
          type: array
          description: What is no problem but should be known, such as that backups are off.
          items:
            type: object
            required: [message]
            properties:
              message: {type: string}
              cause: {type: string}
              remedies: {$ref: '#/components/schemas/Remedies'}
    Problem:
      type: object
      description: There is at most one of each kind for a subject.
      required: [kind, subject, severity, cause]
      properties:
        kind: {$ref: '#/components/schemas/ProblemKind'}
        subject: {$ref: '#/components/schemas/Subject'}
        severity: {$ref: '#/components/schemas/Severity'}
        since: {type: integer, description: Unix seconds. Missing while nobody has recorded its beginning.}
        cause: {type: string, description: "One line that follows the subject's name. Its wording may change."}
        details:
          type: array
          items: {type: string}
          description: Quoted errors and the output of checks. In the first 20 problems with a log, also its last 5 lines.
        remedies: {$ref: '#/components/schemas/Remedies', description: From the one that loses least.}
        affected:
          type: array
          items: {$ref: '#/components/schemas/Subject'}
          description: What suffers from it, and so has no problem of its own.
        incidents:
          type: array
          items: {type: string}
          description: Names for the failed deploy, or for what a lost host takes down. A new one is sent as an alert.
        log:
          type: object
          description: The container whose log may explain it. Only beside details.
          required: [container]
          properties:
            host: {type: string, description: The host's ID. Missing without a cluster.}
            container: {type: string, description: The container's ID.}
    ProblemKind:
      type: string
      description: Later versions may add kinds. One that the responding host does not know is `unknown`.
      enum: [no_quorum, store_full, unreadable_document, member_failing, host_lost, host_stopped, host_behind,
        disk_full, host_certificate, host_clock,
        network, service_down, service_degraded, crash_loop, deploy_failed, job_failed, job_overran, job_missed,
        out_of_memory, container_failing, container_waiting, route_down, https_warning, backup_failing, backup_warning,
        alerts_failing, host_outdated, canary_waiting, route_failing, unknown]
    UnreadableDocument:
      type: object
      required: [key, error]
      properties:
        key: {type: string, description: Below the cluster's directory.}
        error: {type: string, description: It quotes nothing of the document.}
        text: {type: string, description: A list leaves it out.}
    Severity:
      type: string
      description: '`serious` if users or data are affected.'
      enum: [warning, serious]
    Subject:
      type: object
      required: [kind]
      properties:
        kind: {type: string, enum: [cluster, host, stack, service, container, route, volume, unknown]}
        name: {type: string, description: As commands know it. Missing for the cluster.}
        id: {type: string, description: That of a host or container.}
        stack: {type: string, description: Its stack or Compose project.}
    Timeline:
      type: object
      required: [entries]
      properties:
        entries:
          type: array
          description: The newest 2,000, from the oldest.
          items:
            type: object
            required: [id, time, kind, subject, text]
            properties:
              id: {type: string, description: The same on every host.}
              time: {type: integer, description: Unix seconds.}
              kind:
                type: string
                enum: [problem_began, problem_ended, deploy, rollback, job_run, host_joined, host_left, out_of_memory,
                  proxy_errors, availability, move, restore, unknown]
              subject: {$ref: '#/components/schemas/Subject'}
              text: {type: string, description: One line that follows the subject's name.}
              problem: {$ref: '#/components/schemas/ProblemKind'}
              release: {type: integer, description: The number of the release that was deployed.}
              severity: {$ref: '#/components/schemas/Severity', description: Only for bad news.}
              details: {type: array, items: {type: string}, description: 'Who has deployed, or a quoted error.'}
        is_truncated: {type: boolean, description: Whether older entries were left out.}
        gaps: {$ref: '#/components/schemas/Gaps'}
        missing_hosts:
          type: array
          items: {type: string}
          description: The names of the hosts whose history is missing, as when they do not respond.
    Gaps:
      type: array
      description: What the responding hosts have lost. Times are Unix seconds, and hosts are given by name.
      items:
        type: object
        required: [host, from, until, cause]
        properties:
          host: {type: string}
          from: {type: integer}
          until: {type: integer}
          cause: {type: string}
    UsageReport:
      type: object
      description: Times are Unix seconds.
      required: [since, until, step, series]
      properties:
        since: {type: integer, description: Rounded down to a step.}
        until: {type: integer}
        step: {type: integer, description: The seconds from one row to the next.}
        series:
          type: array
          items:
            type: object
            required: [kind, name, total]
            properties:
              kind: {type: string, enum: [host, service, container]}
              name: {type: string}
              project: {type: string}
              service: {type: string, description: Its name within the project.}
              route: {type: string, description: Set if it has only the requests of this route.}
              total: {$ref: '#/components/schemas/UsageRow'}
              rows:
                type: array
                items: {$ref: '#/components/schemas/UsageRow'}
                description: From the oldest. A step in which nothing was measured has none.
        sum:
          type: array
          items: {$ref: '#/components/schemas/UsageRow'}
          description: For a whole project, the rows of all its series together. They have none of their own then.
        gaps: {$ref: '#/components/schemas/Gaps'}
        missing_hosts:
          type: array
          items: {type: string}
          description: The names of the hosts whose usage is missing, as when they do not respond.
    UsageRow:
      type: object
      required: [time, cpu_percent, throttled_percent, memory, peak, restarts, memory_kills, requests,
        requests_per_second, failures]
      properties:
        time: {type: integer}
        cpu_percent: {type: number, description: Of one core.}
        throttled_percent: {type: number, description: 'The time held back by a CPU limit, or for a host by a hypervisor.'}
        cpus: {type: integer, description: Only for a host.}
        memory: {type: integer, description: The average bytes of all containers together.}
        peak: {$ref: '#/components/schemas/Fill', description: The memory of the fullest single container.}
        disk: {$ref: '#/components/schemas/Fill', description: Only for a host.}
        restarts: {type: integer}
        memory_kills: {type: integer}
        requests: {type: integer}
        requests_per_second: {type: number}
        failures: {type: integer, description: 'The requests that got a status from 500 on, or were given up.'}
        p50_millis: {type: integer}
        p95_millis: {type: integer}
    Fill:
      type: object
      required: [used]
      properties:
        used: {type: integer, description: Bytes.}
        limit: {type: integer, description: Bytes.}
    AlertStatus:
      type: object
      required: [notify, heartbeat, notify_details, queued]
      properties:
        notify: {$ref: '#/components/schemas/Receiver'}
        heartbeat: {$ref: '#/components/schemas/Receiver'}
        notify_details: {type: boolean}
        queued: {type: integer, description: The messages that wait for delivery.}
    Receiver:
      type: [object, 'null']
      description: Null while its URL is unset.
      required: [origin]
      properties:
        origin: {type: string, description: "The URL's scheme, host and port."}
        error: {type: string, description: Why the last request has failed.}
        failing_since: {type: integer, description: Unix seconds.}
        test_status: {type: integer, description: 'The HTTP status of the test, for the request that has set the URL.'}
        test_format: {$ref: '#/components/schemas/AlertFormat'}
    AlertFormat:
      type: string
      description: The form of alerts. It is set only together with `notify_url`, which otherwise decides it.
      enum: [json, slack, discord, mattermost, google-chat, teams, telegram, ntfy]
    StackOverview:
      type: object
      required: [name, releases, volumes, backups, binds]
      properties:
        name: {type: string}
        releases: {$ref: '#/components/schemas/Releases', description: Only the current and the last release.}
        volumes: {type: array, items: {type: string}, description: The volumes and saved binds that hold its data.}
        backups: {type: array, items: {type: object}, description: Their rows of the BackupReport.}
        binds: {type: integer, description: The number of other host paths that it writes.}
        is_protected: {type: boolean}
        remedies: {$ref: '#/components/schemas/Remedies'}
    Usage:
      type: object
      required: [id, time, cpu_nanoseconds, memory, memory_limit]
      properties:
        id: {type: string, description: The task.}
        time: {type: string, format: date-time}
        cpu_nanoseconds: {type: integer, description: Since its start.}
        memory: {type: integer, description: Bytes without inactive page cache.}
        memory_limit: {type: integer, description: The host's memory if it has no limit.}
    BackupReport:
      type: object
      description: Times are Unix seconds, and hosts are given by name.
      required: [time, is_on, rows, excluded, problems]
      properties:
        time: {type: integer}
        is_on: {type: boolean}
        repository: {type: string}
        keep: {type: string}
        remedies: {$ref: '#/components/schemas/Remedies'}
        rows:
          type: array
          items:
            type: object
            properties:
              name: {type: string, description: 'A volume, or `(cluster)`.'}
              host: {type: string}
              state: {type: string, enum: [ok, pending, 'off', unknown, failed, overdue]}
              last_success: {type: [integer, 'null']}
              pause_ms: {type: [integer, 'null']}
              is_live: {type: boolean, description: Whether its files are read while they change.}
              every_secs: {type: integer}
              error: {type: string}
        excluded:
          type: array
          items:
            type: object
            properties:
              kind: {type: string, enum: [bind, anonymous, volume, container]}
              name: {type: string, description: A name or a path.}
              owner: {type: string, description: The host; for a path the service or container.}
              reason: {type: string}
        problems:
          type: array
          description: Empty if all is well.
          items:
            type: object
            properties:
              kind:
                type: string
                enum: [no_quorum, unset, 'off', recovered, overdue, failed, unknown, maintenance, damage]
              text: {type: string}
              cause: {type: string}
    HistoryRow:
      type: object
      properties:
        id: {type: string}
        name: {type: string}
        time: {type: integer, description: Unix seconds.}
        host: {type: string}
        copy: {type: string, description: The ID of the volume's copy.}
        is_superseded: {type: boolean, description: Whether a restore has replaced that copy.}
        is_removed: {type: boolean, description: Whether that copy was removed or abandoned instead.}
        is_origin: {type: boolean, description: Whether a current copy was restored from this snapshot.}
        saved_with: {type: array, items: {type: string}, description: The other volumes in the snapshot.}
        bytes: {type: integer}
        pause_ms: {type: [integer, 'null']}
    ExpectedRegistration:
      type: object
      required: [name, prefix, container, container_name, host]
      properties:
        name: {type: string}
        prefix: {type: string}
        container: {type: string}
        container_name: {type: string}
        host: {type: string, description: The host's name.}
        project: {type: [string, 'null']}
    Container:
      type: object
      required: [id, name, host, image, state, waits, is_unhealthy, created, ports]
      properties:
        id: {type: string}
        name: {type: string}
        host: {type: string, description: 'An ID, or empty.'}
        image: {type: string}
        state: {type: string, description: 'Docker''s state, pending, or unknown if its host is down.'}
        waits: {type: string, description: 'Why it does not run, or empty.'}
        is_unhealthy: {type: boolean}
        cause: {type: string, description: 'Not in lists. Why it has ended, cannot start or is unhealthy.'}
        created: {type: integer, description: Unix seconds.}
        ports: {type: [array, 'null'], items: {type: object}, description: As in Docker's container list.}
        addresses:
          type: array
          description: Not in lists. Empty unless it runs and its host responds.
          items:
            type: object
            required: [network, address]
            properties: {network: {type: string}, address: {type: string}}
        placement:
          oneOf: [{$ref: '#/components/schemas/Placement'}, {type: 'null'}]
          description: Not in lists. Null unless it is a placed container.
        moves: {type: array, items: {$ref: '#/components/schemas/PastMove'}, description: Not in lists. Newest first.}
        remedies: {$ref: '#/components/schemas/Remedies'}
    PastMove:
      type: object
      required: [time, from, to, kind, milliseconds]
      properties:
        time: {type: integer, description: Unix seconds.}
        from: {type: string}
        to: {type: string}
        kind: {type: string, enum: [failover, planned]}
        milliseconds: {type: integer}
    Placement:
      type: object
      required: [id, name, host, is_settled, reasons, fail_over, waits, stays, refusal]
      properties:
        id: {type: string}
        name: {type: string}
        host: {type: string, description: 'A name, or empty.'}
        is_settled: {type: boolean, description: It is created and does not move.}
        reasons: {type: array, items: {type: string}}
        fail_over: {type: string, description: What happens if its host is lost.}
        waits: {type: string, description: 'What it waits for, or empty.'}
        stays: {type: string, description: 'Why a requested move does not happen, or empty.'}
        refusal: {type: string, description: 'Why it was rejected, or empty.'}
        fails_over: {type: boolean, description: 'Another host would run it if its own were lost, if one fits.'}
        volume: {type: string, description: The volume that keeps it from failing over.}
        waits_reason: {$ref: '#/components/schemas/Reason'}
        stays_reason: {$ref: '#/components/schemas/Reason'}
        moved_from: {type: string, description: The host that a container's last move began on.}
        left_data:
          type: object
          description: The anonymous volumes that this move has left behind.
          properties:
            paths: {type: string}
            host: {type: string}
        remedies: {$ref: '#/components/schemas/Remedies'}
    Move:
      type: object
      required: [id, to]
      properties:
        id: {type: string, description: 'A container''s full ID, or SERVICE_ID.SLOT.'}
        names: {type: array, items: {type: string}, description: All that move together.}
        from: {type: string}
        to: {type: string, description: A host's name.}
    MovePlan:
      type: object
      required: [moves, skipped]
      properties:
        moves: {type: array, items: {$ref: '#/components/schemas/Move'}}
        skipped: {type: array, items: {type: string}}
        remedies: {$ref: '#/components/schemas/Remedies'}
    Forecast:
      type: object
      required: [host_count, changes, services]
      properties:
        host_count: {type: integer}
        unsaved: {type: array, items: {type: string}, description: Lines that name the pinned data without a backup.}
        unsaved_reasons: {type: array, items: {$ref: '#/components/schemas/Reason'}, description: One for each line.}
        remedies: {$ref: '#/components/schemas/Remedies'}
        changes:
          type: array
          description: One for each service of a submission.
          items:
            type: object
            properties:
              action:
                type: string
                enum: [create, none, scale, skip, update]
                description: '`skip` is for a one-time job that ran before a rollback, and does not run again.'
              changes: {type: array, items: {type: string}}
              warnings: {type: array, items: {type: string}}
        services:
          type: array
          items:
            type: object
            properties:
              name: {type: string}
              workload: {type: string, enum: [replicated, global, job, scheduled, containers]}
              spec: {description: Docker's ServiceSpec; null for plain containers.}
              image: {type: string, description: The image's ID; empty if it is yet to be built or pulled.}
              desired: {type: integer}
              hosts: {type: array, items: {type: string}, description: One for each slot that has a host.}
              problems: {type: array, items: {type: string}, description: Why the other slots have none.}
              obstacles: {$ref: '#/components/schemas/Obstacles'}
              losses:
                type: array
                description: The hosts without which fewer slots would run.
                items:
                  type: object
                  properties:
                    host: {type: string}
                    remaining: {type: integer}
                    obstacles: {$ref: '#/components/schemas/Obstacles'}
              image_source: {type: string, description: The only host with the image while another fetches it.}
              other_images: {type: array, items: {type: string}, description: The IDs for further architectures.}
              mounted_images:
                type: object
                additionalProperties: {type: string}
                description: The IDs of the images that it mounts by name.
              missing_architectures:
                type: array
                items: {type: string}
                description: The architectures for which it has no image, among the hosts that its constraints allow.
    Obstacles:
      type: array
      description: All that must change for a slot to get a host. Empty if waiting is enough.
      items:
        type: object
        required: [kind, subject]
        properties:
          kind:
            type: string
            enum: [volume, constraint, pin, ports, capacity, max-replicas, availability, restart-policy, image, quorum, other]
          subject: {type: string}
          reason: {$ref: '#/components/schemas/Reason'}
    Message:
      type: object
      required: [message]
      properties:
        message: {type: string, description: For people. Its wording may change.}
        cause: {type: string}
        reason: {$ref: '#/components/schemas/Reason'}
        remedies: {$ref: '#/components/schemas/Remedies'}
    Ticket:
      type: [object, 'null']
      description: The number that a command has taken. For each service, the deploy with the highest number wins.
      properties:
        project: {type: string}
        number: {type: integer}
        command: {type: string, enum: [up, rollback, down]}
        time: {type: integer, description: 'When it started, in Unix nanoseconds.'}
        who: {type: string, description: The name of a grant replaces it.}
        commit: {type: string, description: The git commit of the project's directory.}
    BuiltImages:
      type: object
      description: By name.
      additionalProperties:
        type: object
        properties:
          id: {type: string}
          inputs: {type: [string, 'null'], description: The digest of the build's inputs.}
          is_requested: {type: boolean, description: Another build of the same inputs does not do.}
    Submission:
      type: object
      required: [id, goal]
      properties:
        id: {type: string, description: Random hex digits.}
        ticket: {$ref: '#/components/schemas/Ticket'}
        is_dry_run: {type: boolean, description: Only check it. That pulls nothing.}
        timeout_ms: {type: [integer, 'null'], description: Replaces the services' own deadlines.}
        goal:
          oneOf:
            - {$ref: '#/components/schemas/Up'}
            - type: object
              required: [kind]
              properties:
                kind: {const: rollback}
                release: {type: [integer, 'null'], description: By default the rollback target.}
            - type: object
              required: [kind]
              properties:
                kind: {const: down}
                is_whole: {type: boolean, description: 'Also remove the secrets, configs and releases.'}
                services: {type: [array, 'null'], items: {type: string}, description: By default all.}
                external_files: {type: array, items: {type: string}, description: The secrets and configs that stay.}
            - type: object
              required: [kind, services]
              properties:
                kind: {const: adjust}
                services:
                  type: array
                  items:
                    type: object
                    required: [name]
                    properties:
                      name: {type: string}
                      replicas: {type: [integer, 'null'], description: 'Without it, the tasks are replaced.'}
    Up:
      type: object
      description: Services have their names in the Compose files.
      required: [kind]
      properties:
        kind: {const: up}
        is_whole: {type: boolean, description: It has all services of the project.}
        named:
          type: array
          description: Otherwise, the services that it owns even if they are unchanged.
          items: {type: string}
        services:
          type: array
          description: Dependencies first.
          items:
            type: object
            properties:
              name: {type: string}
              spec: {type: object, description: Docker's ServiceSpec. Its name is `PROJECT_NAME`.}
              waits:
                type: object
                properties:
                  depends_on:
                    type: object
                    additionalProperties:
                      type: object
                      required: [condition, restart, required]
                      properties:
                        condition: {type: string, enum: [started, healthy, completed]}
                        restart: {type: boolean}
                        required: {type: boolean}
                  follows: {type: array, items: {type: string}, description: Those that must have a host first.}
                  successors: {type: array, items: {type: string}, description: Those that take over its routes.}
              is_forced: {type: boolean, description: Replace its tasks even if the spec is unchanged.}
              awaits_image: {type: boolean, description: 'In a dry run: its image is yet to be built or pulled.'}
              external_volumes: {type: array, items: {type: string}, description: Those that must exist already.}
              new_sources: {type: array, items: {type: string}, description: Exclusive data that it begins to write.}
              neighbours: {type: string, description: 'The names of the other services, stored only with an update.'}
        orphans: {type: array, items: {type: string}, description: The services to remove first.}
        replaces: {type: array, items: {type: string}, description: IDs of the plain containers that it replaces.}
        networks: {type: array, items: {type: object}, description: Docker's create requests for missing overlays.}
        files:
          type: array
          description: The project's own secrets and configs.
          items:
            type: object
            required: [is_secret, name, labels, data]
            properties:
              is_secret: {type: boolean}
              name: {type: string}
              labels: {type: object, additionalProperties: {type: string}}
              data: {type: string, description: In base64.}
        images: {$ref: '#/components/schemas/BuiltImages'}
        logins: {type: object, additionalProperties: {type: string}, description: X-Registry-Auth by image. Not stored.}
        binds: {anyOf: [{$ref: '#/components/schemas/BindRecord'}, {type: 'null'}], description: If it changes.}
        names: {anyOf: [{$ref: '#/components/schemas/ProjectNames'}, {type: 'null'}], description: If they change.}
        canary:
          type: [object, 'null']
          description: Hold after the first slot of each changed service.
          properties:
            trial_ms: {type: [integer, 'null'], description: 'Promote it after this time, or roll it back if it fails.'}
        who: {type: string, description: For a submission without a ticket.}
        commit: {type: string, description: For a submission without a ticket.}
    Submitted:
      type: object
      description: After a repeated submission, only `deploy` and `images` are filled in.
      required: [deploy, forecast, verdict]
      properties:
        deploy:
          description: Null for a dry run, and if the verdict has an obstacle.
          anyOf: [{$ref: '#/components/schemas/Deploy'}, {type: 'null'}]
        forecast: {$ref: '#/components/schemas/Forecast'}
        verdict:
          type: object
          properties:
            impossible: {type: array, items: {type: string}, description: The changed services that get no host.}
            stuck: {type: array, items: {type: string}, description: The unchanged ones. They are left out.}
            unmet:
              type: array
              description: Pairs of a changed service and a stuck one for which it would wait in vain.
              items: {type: array, items: {type: string}}
            deadline_ms: {type: [integer, 'null'], description: The shortest deadline of the impossible services.}
        new_networks: {type: array, items: {type: string}}
        files: {type: array, items: {type: string, enum: [create, update, none]}, description: In the request's order.}
        images: {$ref: '#/components/schemas/BuiltImages'}
        rollback:
          type: [array, 'null']
          prefixItems: [{type: integer, description: The release.}, {$ref: '#/components/schemas/RollbackPlan'}]
        warnings: {type: array, items: {$ref: '#/components/schemas/Message'}}
    Deploy:
      type: object
      required: [id, phase, steps]
      properties:
        id: {type: string}
        ticket: {$ref: '#/components/schemas/Ticket'}
        release: {type: [integer, 'null'], description: The release that it makes.}
        phase:
          type: string
          enum: [running, canary, cancelling, succeeded, failed, cancelled, overtaken]
          description: With one of the last four it has ended.
        steps:
          type: array
          items:
            type: object
            properties:
              service: {type: string}
              is_removal: {type: boolean}
              phase: {type: string, enum: [queued, running, canary, succeeded, failed, skipped, overtaken]}
              activity: {type: string, description: 'For people, such as `Updating 1/3`.'}
              warnings: {type: array, items: {$ref: '#/components/schemas/Message'}}
              failure: {anyOf: [{$ref: '#/components/schemas/Message'}, {type: 'null'}]}
              container: {type: [string, 'null'], description: The container whose log may explain the failure.}
        waits_for: {anyOf: [{$ref: '#/components/schemas/Message'}, {type: 'null'}]}
        canaries:
          type: array
          items:
            type: object
            properties:
              service: {type: string}
              new: {$ref: '#/components/schemas/RequestCounts'}
              old: {$ref: '#/components/schemas/RequestCounts'}
              old_release: {type: [integer, 'null']}
        conclusion: {type: array, items: {$ref: '#/components/schemas/Message'}, description: The last lines to print.}
    RequestCounts:
      type: object
      description: What the HTTPS proxies have sent to some tasks since a canary began.
      properties:
        tasks: {type: integer}
        requests: {type: integer}
        failed: {type: integer, description: 'With a status from 500 on, or without a response.'}
    Releases:
      type: object
      required: [releases, changed, is_settled, rollback_target, rejected]
      properties:
        releases:
          type: array
          items:
            type: object
            properties:
              number: {type: integer}
              time: {type: string, format: date-time}
              who: {type: string}
              outcome: {type: string, enum: [unfinished, succeeded, failed, partial, found]}
              restores: {type: [integer, 'null'], description: The target of a rollback.}
              commit: {type: string, description: Missing if the client has reported none.}
              is_current: {type: boolean}
              images: {type: object, additionalProperties: {type: string}, description: IDs by service.}
              changes: {type: array, items: {type: string}}
        changed: {type: array, items: {type: string}, description: The services that differ from the last release.}
        is_settled: {type: boolean, description: The last release is good and still deployed.}
        rollback_target: {type: [integer, 'null']}
        rejected: {type: array, items: {type: string}, description: The services that a restart must not roll out.}
        deploys: {type: array, items: {$ref: '#/components/schemas/Deploy'}, description: As in listDeploys.}
    RollbackPlan:
      type: object
      required: [warnings, remove_first, services, remove_last, images]
      properties:
        warnings: {type: array, items: {type: string}}
        remedies: {$ref: '#/components/schemas/Remedies'}
        remove_first: {type: array, items: {type: string}}
        services:
          type: array
          items:
            type: object
            properties:
              name: {type: string}
              version: {type: [integer, 'null']}
              depends_on: {type: array, items: {type: string}}
              replicas: {type: [integer, 'null'], description: Set if a missing host leaves fewer.}
        postponed: {type: object, additionalProperties: {type: string}, description: Why a service waits for a host.}
        remove_last: {type: array, items: {type: string}}
        images: {type: object, additionalProperties: {type: string}, description: IDs by name.}
    BackupPolicy:
      type: object
      required: [volume, mode, every_secs, max_pause_ms, warnings]
      properties:
        volume: {type: string}
        mode: {enum: [pause, live, 'off']}
        every_secs: {type: integer}
        max_pause_ms: {type: integer}
        warnings: {type: array, items: {type: string}}
        remedies: {$ref: '#/components/schemas/Remedies'}

    SaveStatus:
      type: object
      required: [volume, host, host_name, state]
      properties:
        volume: {type: string}
        host: {type: string, description: An ID; empty if no host has the volume.}
        host_name: {type: string}
        state: {enum: [waiting, copying, uploading, saved, failed]}
        bytes: {type: integer}
        total_bytes: {type: integer}
        snapshot: {type: string}
        repository: {type: string}
        time: {type: integer, description: Unix seconds.}
        pause_ms: {type: integer}
        warning: {type: string}
        error: {type: string}
        remedies: {$ref: '#/components/schemas/Remedies'}

    BackupKeep:
      type: object
      required: [hours, days, weeks]
      properties:
        hours: {type: integer}
        days: {type: integer}
        weeks: {type: integer}
    PathQueries:
      type: object
      description: By absolute path. One with an identity gets a digest, unless it has that identity.
      additionalProperties: {type: [string, 'null']}
    TreeQuery:
      type: object
      description: Asks when a file or tree has changed, without `.git` and `__pycache__`.
      properties:
        covered: {type: array, items: {type: string}, description: Relative paths to leave out.}
        successor: {type: string, description: The tree in which to look for the same names.}
    PathStates:
      type: object
      description: By path. Those that take more than 10 s to read are omitted.
      additionalProperties:
        type: object
        required: [kind, identity, digest, is_remote, resembles_data]
        properties:
          kind: {type: string, enum: [missing, empty-directory, directory, empty-file, file, special]}
          identity: {type: string, description: Equal only for the same file on the same machine.}
          digest: {type: string}
          is_remote: {type: boolean, description: On a network file system.}
          resembles_data: {type: boolean, description: A binary or private file.}
          unmounted: {type: string, description: 'The mount point of its disk, if the host waits for that.'}
          files_at: {type: string, description: 'Where that disk has its files, if another one is in its place.'}
          has_vanished: {type: boolean, description: It was deleted while it may have held data.}
          has_snapshot: {type: boolean, description: 'It has vanished, and a restore can bring it back.'}
          permissions: {type: array, items: {type: integer}, description: 'UID, GID and mode of an empty directory.'}
          time: {type: integer, description: The host's clock in Unix nanoseconds.}
          tree:
            type: object
            description: For a TreeQuery, unless the tree is unreadable or has more than 500,000 entries.
            properties:
              changed: {type: integer, description: The latest ctime in Unix nanoseconds.}
              written: {type: integer, description: The same without directories.}
              newest_file: {type: string}
              extra_file: {type: string, description: 'A file that the successor lacks, or empty.'}
              outline: {type: string, description: A hash of the files' names and sizes.}
    BindRecord:
      type: object
      properties:
        copies_binds: {type: boolean}
        is_retired: {type: boolean, description: '`down -v` has removed the project.'}
        volumes:
          type: array
          description: The writable volume at each mount point that has no bind.
          items:
            type: object
            properties:
              service: {type: string}
              target: {type: string}
              name: {type: string, description: It has a template if each replica has its own.}
        binds:
          type: array
          items:
            type: object
            properties:
              service: {type: string}
              target: {type: string}
              name: {type: string, description: 'The source relative to the project, or empty.'}
              directory: {type: string}
              source: {type: string, description: 'The host path, or the ID of the copy.'}
              usage: {type: string, enum: [written, read, copied]}
              hosts: {type: object, additionalProperties: {type: string}, description: Names by ID.}
              began_empty: {type: boolean}
              backup: {type: string, enum: [checkout, saved], description: Absent if only a policy can include it.}
              since:
                type: object
                additionalProperties: {type: integer}
                description: When it first became writable at this path, by host ID and on that host's clock.
              copied_at:
                type: object
                additionalProperties: {type: integer}
                description: Likewise, when it moved between copies with equal names and sizes.
              warned:
                type: array
                items: {type: string}
                description: Hashes of the lasting warnings of its last deploy.
    Stacks:
      type: object
      required: [host_id, former_host_ids, is_cluster_socket, has_network, services]
      properties:
        host_id: {type: string}
        former_host_ids: {type: array, items: {type: string}}
        is_cluster_socket: {type: boolean}
        architectures: {type: array, items: {type: string}, description: Those of the hosts, such as amd64.}
        deployed_images:
          type: object
          additionalProperties: {type: array, items: {type: string}}
          description: For one stack, the IDs of its services' images, by name.
        has_network: {type: boolean}
        has_own_images: {type: boolean, description: The caller is a deployer.}
        admins_images: {type: array, items: {type: string}, description: Those of services that it may not change.}
        binds:
          description: Only for one stack, and without quorum=true.
          oneOf: [{$ref: '#/components/schemas/BindRecord'}, {type: 'null'}]
        unreachable_volumes:
          type: object
          additionalProperties: {type: string}
          description: The volumes of `binds` that are lost or on a lost host, each with that host's name.
        protected: {type: array, items: {type: string}, description: The protected ones of the requested projects.}
        services: {type: array, items: {$ref: '#/components/schemas/Service'}}
        remedies: {$ref: '#/components/schemas/Remedies'}
    Service:
      type: object
      required: [id, name, stack, version, image, mode, cron, ports, desired, running, up_to_date, completed, state,
        message, tasks]
      properties:
        id: {type: string}
        name: {type: string}
        stack: {type: string, description: Empty outside a stack.}
        labels: {type: object, additionalProperties: {type: string}, description: The store omits them.}
        version: {type: integer}
        image: {type: string}
        mode: {type: string, enum: [replicated, global, replicated-job, global-job]}
        cron: {type: string, description: 'A job''s schedule, or empty.'}
        schedule: {$ref: '#/components/schemas/Schedule'}
        ports: {type: [array, 'null'], items: {type: object}, description: As in Docker's service endpoint.}
        desired: {type: integer}
        running: {type: integer}
        up_to_date: {type: integer}
        completed: {type: integer}
        state: {type: string, enum: [deploying, failed, running, degraded, completed, scheduled]}
        is_down:
          type: boolean
          description: >-
            No replica runs although one should. During a deploy, only if `message` names a problem. Never true for a
            job.
        first_crashes: {type: array, items: {type: string}, description: The tasks that began a crash loop.}
        is_stopped: {type: boolean, description: It was stopped on request. Its state is then degraded.}
        message: {type: string, description: 'What is wrong, or empty.'}
        message_reason: {$ref: '#/components/schemas/Reason'}
        is_rolled_back: {type: boolean, description: '`message` says why its update was rolled back.'}
        tasks: {type: array, items: {$ref: '#/components/schemas/Task'}, description: 'By slot, oldest first.'}
        remedies: {$ref: '#/components/schemas/Remedies'}
    Schedule:
      type: object
      description: Only a scheduled job has it. Times are Unix seconds.
      required: [last_runs, next_run, summary, zone]
      properties:
        last_runs:
          type: array
          description: The latest run and the one before it, newest first.
          items:
            type: object
            required: [began, ended, error, iteration, state]
            properties:
              began: {type: integer}
              ended: {type: [integer, 'null']}
              error: {type: string}
              iteration: {type: integer}
              state: {type: string, enum: [pending, running, retrying, succeeded, failed, interrupted]}
        next_run: {type: [integer, 'null'], description: Null while the job is stopped.}
        summary: {type: string, description: The last result and the next run in words.}
        zone: {type: string, description: Such as Europe/Berlin.}
    Task:
      type: object
      required: [id, name, alias, slot, host, host_id, state, is_active, is_up_to_date, failures, error, time]
      properties:
        id: {type: string, description: Also its container's ID.}
        name: {type: string, description: Such as shop_web.1.}
        alias: {type: string, description: 'Such as shop-web-1, or empty.'}
        slot: {type: integer, description: 0 in global mode.}
        host: {type: string}
        host_id: {type: string}
        state:
          type: string
          enum: [pending, preparing, ready, starting, running, complete, shutdown, failed, rejected]
        is_active: {type: boolean, description: False once it is replaced.}
        is_up_to_date: {type: boolean}
        has_given_up: {type: boolean, description: It has ended and is not restarted.}
        failures: {type: integer}
        error: {type: string}
        time: {type: integer, description: 'Its last change, in Unix nanoseconds.'}
    Drain:
      type: object
      required: [is_draining, is_finished, is_silent, moving, moved, stays]
      properties:
        is_draining: {type: boolean}
        is_finished: {type: boolean}
        is_silent: {type: boolean}
        moving: {oneOf: [{$ref: '#/components/schemas/VolumeMove'}, {type: 'null'}]}
        moved: {type: array, items: {$ref: '#/components/schemas/MovedVolume'}}
        stays: {type: array, items: {$ref: '#/components/schemas/StayingVolume'}}
        remedies: {$ref: '#/components/schemas/Remedies'}
    VolumeMove:
      type: object
      required: [volumes, to, phase, copied_bytes, total_bytes, waits]
      properties:
        volumes: {type: array, items: {type: string}}
        to: {type: string}
        phase: {type: string, enum: [copying, copied, stopping, committed, released, arrived]}
        copied_bytes: {type: integer}
        total_bytes: {type: integer}
        waits: {type: string}
    MovedVolume:
      type: object
      required: [volume, to, old_copy]
      properties:
        volume: {type: string}
        to: {type: string}
        old_copy: {type: string}
    StayingVolume:
      type: object
      required: [volume, reason]
      properties:
        volume: {type: string}
        reason: {type: string}
    Leftovers:
      type: object
      required: [problem, losses, monitor_ms, ended, remaining]
      properties:
        problem: {type: [string, 'null'], description: Why the host cannot take part in a move.}
        losses:
          type: object
          additionalProperties: {type: array, items: {type: string}}
          description: What each running slot loses if it leaves the host.
        monitor_ms: {type: integer, description: The longest monitor period of its replicas.}
        active:
          type: [integer, 'null']
          description: How many containers run, are paused or will restart there; null if the engine did not respond.
        ended:
          type: object
          additionalProperties: {type: string}
          description: How each replica has ended that is not restarted, or has failed right after a move.
        remaining: {type: array, items: {type: string}, description: Volumes and stopped containers.}
        remedies: {$ref: '#/components/schemas/Remedies'}
    Network:
      type: object
      required: [mode, range, hosts, problems]
      properties:
        mode: {type: string, enum: ['off', plain, encrypted]}
        range: {type: [string, 'null']}
        hosts: {type: array, items: {$ref: '#/components/schemas/NetworkHost'}}
        problems: {type: array, items: {type: string}}
        faults:
          type: array
          description: What each of the problems is about, in their order.
          items:
            type: object
            required: [kind]
            properties:
              kind: {type: string, enum: [host_lost, not_checked, of_host, other]}
              host: {type: string, description: 'A name, unless the kind is `other`.'}
        remedies: {$ref: '#/components/schemas/Remedies'}
    NetworkHost:
      type: object
      required: [id, name, block, port, mtu, backend, unreachable, has_explicit_subnet, local_containers, problem]
      properties:
        id: {type: string}
        name: {type: string}
        block: {type: [string, 'null'], description: Its part of the range.}
        port: {type: integer, description: UDP.}
        mtu: {type: integer}
        backend: {type: string, enum: [none, kernel, userspace], description: What encrypts its traffic.}
        unreachable: {type: array, items: {type: string}, description: The hosts that do not respond to it.}
        has_explicit_subnet: {type: boolean}
        local_containers: {type: array, items: {type: string}, description: Those that only this host reaches.}
        problem: {type: [string, 'null']}
    HttpsReport:
      type: object
      required: [setting, routes, problems]
      properties:
        setting: {$ref: '#/components/schemas/HttpsSetting'}
        routes: {type: array, items: {$ref: '#/components/schemas/HttpsRoute'}}
        problems: {type: array, items: {type: string}, description: Of the running hosts that do not serve in full.}
        reasons: {type: array, items: {$ref: '#/components/schemas/HttpsReason'}, description: The gravest first.}
        missing_hosts: {type: array, items: {type: string}, description: The running hosts whose reasons are missing.}
        remedies: {$ref: '#/components/schemas/Remedies'}
    HttpsReason:
      type: object
      description: The responses that one host's proxy has made for one route, task and reason.
      required: [host, route, task, status, reason, count, first, last]
      properties:
        host: {type: string}
        route: {type: [string, 'null'], description: 'Null if the requests had none, or could not be read.'}
        task: {type: [string, 'null'], description: The name or else the address of the task that was tried last.}
        status: {type: integer}
        reason: {type: string, description: For people.}
        count: {type: integer, description: It ends an hour after its last response.}
        first: {type: integer, description: Unix time.}
        last: {type: integer, description: Unix time.}
    HttpsSetting:
      type: object
      description: An empty field has its default.
      required: [acme_directory, acme_ca, acme_email, trust]
      properties:
        acme_directory: {type: string, description: A URL; by default that of Let's Encrypt.}
        acme_ca: {type: string, description: "PEM certificates to trust for that URL, besides the system's."}
        acme_email: {type: string, description: The contact of the ACME account.}
        trust: {type: array, items: {type: string}, description: The CIDRs whose X-Forwarded and PROXY headers count.}
    HttpsRoute:
      type: object
      required: [route, service, redirects_to, ready_tasks, wanted_tasks, serving_hosts, hosts, not_after, certificate,
        is_pending, is_served, problem]
      properties:
        route: {type: string, description: 'A name with an optional prefix, such as shop.example.com/api.'}
        service: {type: string}
        redirects_to: {type: [string, 'null']}
        ready_tasks: {type: integer, description: Those that get requests.}
        wanted_tasks: {type: integer, description: 0 while the service is stopped.}
        serving_hosts: {type: integer, description: Those that accept its connections.}
        hosts: {type: integer}
        not_after: {type: [integer, 'null'], description: 'When its certificate expires, as Unix time.'}
        certificate: {type: string, description: 'The state of the certificate, for people.'}
        is_pending: {type: boolean, description: 'Whether its first certificate is on its way, and nothing has failed.'}
        is_served: {type: boolean}
        problem: {type: [string, 'null'], description: 'Why it is not served, or why its renewal is failing.'}
    Grant:
      type: object
      required: [name, role, fingerprint, expires]
      properties:
        name: {type: string}
        role: {type: string, enum: [admin, deployer, read-only]}
        projects: {type: array, items: {type: string}, description: 'Its only projects. A name may end with *.'}
        https: {type: array, items: {type: string}, description: The names that a deployer may serve.}
        publish: {type: array, items: {type: string}, description: The ports and ranges that a deployer may publish.}
        fingerprint: {type: string, description: 'The certificate''s SHA-256, in lower-case hex.'}
        expires: {type: integer, description: Unix seconds.}
    KeyCount:
      type: object
      required: [v2, directories, v3]
      properties:
        v2: {type: integer, description: Without hidden keys.}
        directories: {type: integer}
        v3: {type: integer}
    ProjectNames:
      type: object
      description: The names in a project's files, in lower case.
      properties:
        registered: {type: array, items: {type: string}}
        networks: {type: object, additionalProperties: {type: array, items: {type: string}}}
    ContainerAccess:
      type: object
      required: [enabled, warnings]
      properties:
        enabled: {type: boolean}
        warnings: {type: array, items: {type: string}}
    Machine:
      type: object
      required: [name, host, address, engine_port, names, settings, driver]
      properties:
        name: {type: string}
        host: {type: string, description: Its host ID.}
        address: {type: string}
        engine_port: {type: integer}
        names: {type: array, items: {type: string}, description: Those in the engine's certificate.}
        settings: {type: string, description: The directory with its settings and certificates.}
        driver: {$ref: '#/components/schemas/MachineDriver'}
    MachineDriver:
      type: object
      required: [kind]
      properties:
        kind: {type: string, enum: [generic, local, qemu]}
        ssh: {$ref: '#/components/schemas/Ssh', description: Required for generic and qemu.}
        owner: {type: string, description: The ID of the host that runs it. Required for local and qemu.}
        folder: {type: string, description: Its directory there. Required for local and qemu.}
        memory: {type: integer, description: MiB. Required for qemu.}
        cpus: {type: integer, description: Required for qemu.}
        is_emulated: {type: boolean, description: Required for qemu.}
    Ssh:
      type: object
      properties:
        destination: {type: string}
        user: {type: string}
        port: {type: [integer, 'null']}
        key: {type: string, description: A path.}
        config: {type: string, description: A path.}
