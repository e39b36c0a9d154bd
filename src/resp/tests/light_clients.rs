//! Light and heavy clients at a node whose admission window is full.

use super::{TestServer, settings};
use std::time::Duration;
use tokio::time::timeout;

#[actix::test]
async fn a_client_passes_the_queue_until_it_has_used_its_allowance() {
    for command in ["GET a", "SET a 1", "EXISTS a"] {
        let server = TestServer::start(settings()).await;
        let mut client = server.connect().await;
        client.expect("MSET a 1 b 1", "+OK\r\n").await;
        for _ in 0..2 {
            // A command at a node with room is free, and ends any debt.
            let expected = client.ask(command).await;
            let full = server.fill_window();
            assert_eq!(
                timeout(Duration::from_secs(60), client.ask(command)).await.unwrap(),
                expected
            );
            client.send(format!("{command}\r\n")).await;
            server.until_waiting_for_admission().await;
            drop(full);
            assert_eq!(client.reply().await, expected);
        }
    }
}
