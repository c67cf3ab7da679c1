// A Watermill application: watermill COMMAND URL TOPIC.
package main

import (
	"context"
	"encoding/json"
	"log"
	"os"
	"strconv"
	"strings"

	"github.com/IBM/sarama"
	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-amqp/v3/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill-kafka/v3/pkg/kafka"
	"github.com/ThreeDotsLabs/watermill-nats/v2/pkg/nats"
	"github.com/ThreeDotsLabs/watermill/components/cqrs"
	"github.com/ThreeDotsLabs/watermill/message"
)

type OrderPlaced struct {
	Customer string `json:"customer"`

	Tags []string `json:"tags,omitempty"`
}

var logger = watermill.NewStdLogger(false, false)

func main() {
	command, url, topic := os.Args[1], os.Args[2], os.Args[3]
	config := kafka.DefaultSaramaSyncPublisherConfig()
	switch command {
	case "send":
		ada := OrderPlaced{Customer: "ada"}
		send(publisher(url, config, kafka.DefaultMarshaler{}), topic, ada, ada, OrderPlaced{Customer: "bob"})
	case "send-null":
		type OrderPlaced struct {
			Customer string   `json:"customer"`
			Tags     []string `json:"tags"`
		}
		send(publisher(url, config, kafka.DefaultMarshaler{}), topic, OrderPlaced{Customer: "eve"})
	case "send-keys":
		sendKeys(url, topic, config)
	case "send-keys-murmur2":
		config.Producer.Partitioner = sarama.NewMurmur2Partitioner
		sendKeys(url, topic, config)
	case "receive":
		receive(url, topic)
	default:
		log.Fatalf("unknown command %q", command)
	}
}

// send gives all events the same UUID, so that equal events are duplicates.
func send(to message.Publisher, topic string, events ...any) {
	bus := must(cqrs.NewEventBusWithConfig(to, cqrs.EventBusConfig{
		GeneratePublishTopic: func(cqrs.GenerateEventPublishTopicParams) (string, error) { return topic, nil },
		Marshaler:            cqrs.JSONMarshaler{NewUUID: func() string { return "uuid-1" }},
	}))
	for _, event := range events {
		check(bus.Publish(context.Background(), event))
	}
}

// sendKeys sends an order for each customer from 0 to 19, keyed by customer.
func sendKeys(url, topic string, config *sarama.Config) {
	byCustomer := kafka.NewWithPartitioningMarshaler(func(_ string, sent *message.Message) (string, error) {
		var order OrderPlaced
		err := json.Unmarshal(sent.Payload, &order)
		return order.Customer, err
	})
	to := publisher(url, config, byCustomer)
	for customer := range 20 {
		send(to, topic, OrderPlaced{Customer: strconv.Itoa(customer)})
	}
}

func receive(url, topic string) {
	router := must(message.NewRouter(message.RouterConfig{}, logger))
	processor := must(cqrs.NewEventProcessorWithConfig(router, cqrs.EventProcessorConfig{
		GenerateSubscribeTopic: func(cqrs.EventProcessorGenerateSubscribeTopicParams) (string, error) {
			return topic, nil
		},
		SubscriberConstructor: func(cqrs.EventProcessorSubscriberConstructorParams) (message.Subscriber, error) {
			return subscriber(url), nil
		},
		Marshaler: cqrs.JSONMarshaler{},
	}))
	check(processor.AddHandlers(cqrs.NewEventHandler("print", func(ctx context.Context, order *OrderPlaced) error {
		partition, _ := kafka.MessagePartitionFromCtx(ctx)
		return json.NewEncoder(os.Stdout).Encode(map[string]any{
			"customer":  order.Customer,
			"uuid":      cqrs.OriginalMessageFromCtx(ctx).UUID,
			"partition": partition,
		})
	})))
	check(router.Run(context.Background()))
}

func publisher(url string, config *sarama.Config, marshaler kafka.Marshaler) message.Publisher {
	if strings.HasPrefix(url, "amqp://") {
		return must(amqp.NewPublisher(amqp.NewDurableQueueConfig(url), logger))
	}
	broker, isKafka := strings.CutPrefix(url, "kafka://")
	if !isKafka {
		return must(nats.NewPublisher(nats.PublisherConfig{URL: url, Marshaler: &nats.NATSMarshaler{}}, logger))
	}
	return must(kafka.NewPublisher(kafka.PublisherConfig{
		Brokers: []string{broker}, Marshaler: marshaler, OverwriteSaramaConfig: config,
	}, logger))
}

func subscriber(url string) message.Subscriber {
	if strings.HasPrefix(url, "amqp://") {
		return must(amqp.NewSubscriber(amqp.NewDurableQueueConfig(url), logger))
	}
	broker, isKafka := strings.CutPrefix(url, "kafka://")
	if !isKafka {
		return must(nats.NewSubscriber(nats.SubscriberConfig{URL: url, Unmarshaler: &nats.NATSMarshaler{}}, logger))
	}
	config := kafka.DefaultSaramaSubscriberConfig()
	config.Consumer.Offsets.Initial = sarama.OffsetOldest
	return must(kafka.NewSubscriber(kafka.SubscriberConfig{
		Brokers: []string{broker}, Unmarshaler: kafka.DefaultMarshaler{}, OverwriteSaramaConfig: config,
	}, logger))
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
