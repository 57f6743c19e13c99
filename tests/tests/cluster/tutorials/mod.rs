//! Runs Kubernetes tutorials as written, with their manifests and `kubectl` commands, real clients,
//! and continuous background requests. The tutorials are lettered A to I, and each test name starts
//! with `tutorial_` and its letter.

mod ingress;
mod load;
mod pools;
mod replicas;
mod sticky;
mod updates;
