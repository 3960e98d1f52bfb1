# Prometheus rules for the shop's /metrics. Load Claimlock's own rules too: they cover a payment once it is accepted.
groups:
  - name: shop
    rules:
      - alert: ShopPaymentOverdue
        expr: max(shop_overdue_payments) > 0
        labels:
          severity: critical
        annotations:
          summary: Buyers may have paid without getting an order or a refund; see the view overdue_payments and the shop's log

      # The check runs in the process that serves the metric, so both can stop together.
      - alert: ShopPaymentsUnchecked
        expr: absent(shop_overdue_payments)
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: The shop does not report its overdue payments; check the shop, its database and the scrape
