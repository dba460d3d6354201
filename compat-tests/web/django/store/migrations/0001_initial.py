from django.db import migrations, models

FILL = """WITH RECURSIVE c(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM c LIMIT 200000)
    INSERT INTO store_product SELECT i, 10, 0 FROM c"""


def key():
    return "id", models.BigAutoField(primary_key=True)


class Migration(migrations.Migration):
    operations = [
        migrations.CreateModel("Product", [key(), ("price", models.IntegerField()), ("sold", models.IntegerField())]),
        migrations.CreateModel("Sale", [key(), ("key", models.TextField())]),
        migrations.RunSQL([FILL]),
    ]
