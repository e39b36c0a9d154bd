//! An example of `docs/remote-actors.md`.

use actix::prelude::*;
use simpledynamo::{Ring, remote::LivenessEvent};

struct Monitor(Ring);

impl Actor for Monitor {
    type Context = Context<Self>;
    fn started(&mut self, ctx: &mut Context<Self>) {
        ctx.add_stream(self.0.liveness());
    }
}

impl StreamHandler<LivenessEvent> for Monitor {
    fn handle(&mut self, event: LivenessEvent, _: &mut Context<Self>) {
        if let LivenessEvent::Suspected(node) = event {
            println!("node {node} does not answer");
        }
    }
}
