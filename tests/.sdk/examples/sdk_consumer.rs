//! A member of a consumer group that uses only the official SDK, for the test of a cutover.
//!
//! `sdk_consumer ADDRESS GROUP STREAM TOPIC MOST` continues at the group's offsets as the user
//! `iggy`. It prints the partition, offset and id of each message and then stores its offset, until
//! it has read `MOST` messages or no partition has another.

use std::error::Error;

use iggy::prelude::*;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [address, name, stream, topic, most] = &arguments[..] else {
        return Err("usage: sdk_consumer ADDRESS GROUP STREAM TOPIC MOST".into());
    };
    let (stream, topic) = (Identifier::named(stream)?, Identifier::named(topic)?);
    let group = Identifier::named(name)?;
    let mut left = most.parse::<u64>()?;

    let client = IggyClient::builder().with_tcp().with_server_address(address.clone()).build()?;
    client.connect().await?;
    client.login_user("iggy", "iggy").await?;
    let partitions = client.get_topic(&stream, &topic).await?.ok_or("no topic")?.partitions_count;
    if client.get_consumer_group(&stream, &topic, &group).await?.is_none() {
        client.create_consumer_group(&stream, &topic, name).await?;
    }
    client.join_consumer_group(&stream, &topic, &group).await?;

    let member = Consumer::group(group.clone());
    let next = PollingStrategy::next();
    // A member's polls take its partitions in turn.
    let mut empty_polls = 0;
    while left > 0 && empty_polls < partitions {
        let polled = client.poll_messages(&stream, &topic, None, &member, &next, 1, false).await?;
        let Some(message) = polled.messages.first() else {
            empty_polls += 1;
            continue;
        };
        let partition = polled.partition_id;
        let offset = message.header.offset;
        println!("{partition} {offset} {}", message.header.id);
        client.store_consumer_offset(&member, &stream, &topic, Some(partition), offset).await?;
        left -= 1;
        empty_polls = 0;
    }
    client.leave_consumer_group(&stream, &topic, &group).await?;
    client.logout_user().await?;
    Ok(())
}
