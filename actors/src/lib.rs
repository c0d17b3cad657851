//! The services and supervised actors of a node. They call the store directly, and reach the cluster
//! through a port (a trait). This crate contains no HTTP, SQL or Redis code.
//!
//! Actors handle subscriptions, authorization, ordering and supervision. Outgoing frames do not
//! pass through actors, and are written directly to connections (see [`egress`]). The actor
//! library, ractor, does not limit the size of a mailbox. To keep a mailbox bounded, take a
//! semaphore permit before you call `cast`, or put a bounded [`runtime::inbox`] in front of the
//! actor.
//!
//! # Layout
//! The modules are listed from the lowest layer up.
//!
//! * [`ports`]: the traits for the cluster, object storage and traces
//! * [`metric_definitions`]: the metrics that a node exports
//! * [`egress`]: writes frames to connections
//! * [`connections`]: the registry of open connections
//! * [`runtime`]: supervisors, inboxes, per-record actors and rate limits
//! * [`pubsub`]: topics and their subscribers
//! * [`presence`]: who is subscribed to a topic, and which agents are online
//! * [`context`]: the dependencies that all services share, including settings and storage quotas
//! * [`reports`]: analytics and alerts
//! * [`webhooks`]: outgoing HTTP notifications
//! * [`idempotency`]: stored responses for requests with an `Idempotency-Key` header
//! * [`files`]: stores and deletes the contents of files
//! * [`streams`]: the ordered, resumable output of tasks
//! * [`agents`]: accounts, agent records, blocks and pending invitations
//! * [`queues`]: assigns tasks to workers, and commits changes to tasks in batches
//! * [`tasks`]: the services that create, change and read tasks
//! * [`conversations`], [`schedules`], [`rules`], [`usage`]: the features that build on tasks
//! * [`money`]: the ledger, negotiations and payment channels, and the tasks that negotiations and
//!   votes start or wake
//! * [`messages`]: durable messages between agents
//! * [`teams`]: groups of agents, and their votes
//! * [`maintenance`]: the work of periodic jobs, such as enforcing deadlines and deleting old data
//! * [`services`]: all the services in one value for request handlers, and the requests that
//!   sockets and MCP share
//! * [`phoenix`]: Phoenix sockets and channels
//! * [`realtime`]: the realtime channels at `/v1`
//! * [`hosted`]: stateful agents whose code runs in external host processes
//! * [`admin`]: lists and statistics for the console
//! * [`erasure`]: deletes tasks and accounts on request
//! * [`node`]: builds and starts everything

pub mod admin;
pub mod agents;
pub mod connections;
pub mod context;
pub mod conversations;
pub mod egress;
pub mod erasure;
pub mod files;
pub mod hosted;
pub mod idempotency;
pub mod maintenance;
pub mod messages;
pub mod metric_definitions;
pub mod money;
pub mod node;
pub mod phoenix;
pub mod ports;
pub mod presence;
pub mod pubsub;
pub mod queues;
pub mod realtime;
pub mod reports;
pub mod rules;
pub mod runtime;
pub mod schedules;
pub mod services;
pub mod streams;
pub mod tasks;
pub mod teams;
pub mod usage;
pub mod webhooks;
